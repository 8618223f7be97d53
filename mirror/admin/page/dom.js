// Helpers that build and format the page's elements. Text is always inserted as text, never as markup.

/** An element: `element("td", {class: "number"}, "12")`. Children are elements or texts. */
export function element(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) made.addEventListener(name.slice(2), value);
    else if (value === true) made.setAttribute(name, "");
    else if (value !== false && value !== undefined) made.setAttribute(name, value);
  }
  made.append(...children.filter((child) => child !== null && child !== undefined));
  return made;
}

/** Replace the children of `place` and restore the focus. Does nothing while a button in it is being pressed.
 *  Equal children stay, so that the user's selection does too, and a screen reader does not repeat them. */
export function redraw(place, ...children) {
  const fresh = element("div", {}, ...children.filter((child) => child !== "")).childNodes;
  const isSame = fresh.length === place.childNodes.length && [...fresh].every((each, index) => each.isEqualNode(place.childNodes[index]));
  if (isSame || isPressed(place)) return;
  const focused = place.contains(document.activeElement) ? document.activeElement.dataset.key : null;
  place.replaceChildren(...fresh);
  if (focused) place.querySelector(`[data-key="${CSS.escape(focused)}"]`)?.focus({ preventScroll: true });
}

export const isPressed = (place) => place.matches(":active");

/** The children for a text from the agent, which marks commands with backticks. */
export function sentences(text) {
  return (text ?? "").split(/`([^`]+)`/).map((part, index) => (index % 2 ? element("code", {}, part) : part));
}

export const byId = (id) => document.getElementById(id);

/** A progress bar. `share` is from 0 to 1. */
export function bar(share, label) {
  const fill = element("i");
  fill.style.width = `${Math.min(1, Math.max(0, share)) * 100}%`;
  return element("span", { class: "bar", role: "img", "aria-label": label ?? `${Math.round(share * 100)} %` }, fill);
}

const UNITS = ["B", "kB", "MB", "GB", "TB", "PB"];

/** A number of bytes with a decimal unit: 31.4 MB. */
export function sizeText(size) {
  let unit = 0;
  while (size >= 1000 && unit < UNITS.length - 1) {
    size /= 1000;
    unit += 1;
  }
  return `${unit && size < 100 ? size.toFixed(1) : Math.round(size)} ${UNITS[unit]}`;
}

/** A duration with units: 5 min 2 s. */
export function durationText(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 60) return `${seconds.toFixed(1)} s`;
  const minutes = Math.floor(seconds / 60);
  if (minutes < 60) return `${minutes} min ${Math.floor(seconds % 60)} s`;
  const hours = Math.floor(minutes / 60);
  return hours < 24 ? `${hours} h ${minutes % 60} min` : `${Math.floor(hours / 24)} d ${hours % 24} h`;
}

export const numberText = (number) => number.toLocaleString("en");
export const countText = (number, noun) => `${numberText(number)} ${noun}${number === 1 ? "" : "s"}`;
export const words = (name) => name.replaceAll("_", " ");
export const shortDigest = (digest) => digest.slice(0, digest.indexOf(":") + 13);
export const shortName = (image) => image.replace(/@.*/, shortDigest);
/** A repository with the tags that were pulled from it, which are given newest first. */
export const imageText = (repository, tags) => (tags.size ? `${repository}:${[...tags].reverse().join(", ")}` : repository);
/** A Unix time in UTC, like the agent's warnings and its log. The date is added unless it is today's. */
export function timeText(at) {
  const [day, time] = new Date(at * 1000).toISOString().split(/[T.]/);
  return `${new Date().toISOString().startsWith(day) ? "" : `${day} `}${time} UTC`;
}

/** The first of `count` names, and the number of the others. */
export function namesText({ count, names }, shown = 3) {
  const first = names.slice(0, shown);
  return first.join(", ") + (count > first.length ? ` and ${numberText(count - first.length)} more` : "");
}
