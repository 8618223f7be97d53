// Draws the result of a search: the nodes that have an image, and on request the image's objects.

import { countText, element, namesText, numberText, redraw, sentences, shortDigest, sizeText, timeText } from "./dom.js";
import { badge, facts, watchButton } from "./panels.js";
import { table } from "./table.js";

const NAMES_MAX = 30; // `skvaller find` lists all

/** `choose` is called with the image that the user selects, and `explain` for its objects. `members` is the agent's list. */
export function showFound(place, found, members, choose, explain) {
  const image = found.images.length === 1 ? found.images[0] : null;
  const title = image?.name ?? (found.digest ? shortDigest(found.digest) : `Images matching “${found.what}”`);
  const parts = [element("h2", {}, title)];
  if (found.digest) {
    parts.push(facts([[image ? "Manifest" : "Digest", element("code", {}, found.digest)], ...holderFacts(found, members)]));
  } else if (found.images.length) {
    parts.push(element("ul", { class: "choices" }, ...found.images.map((each) => choice(each, choose))));
  } else {
    parts.push(element("p", {}, `No node is known to have it.${found.meant.length ? ` Did you mean ${found.meant.join(" or ")}?` : ""}`));
  }
  if (image) parts.push(element("p", {}, element("button", { type: "button", "data-key": "objects", onclick: explain }, "Show objects")));
  redraw(place, ...parts);
}

/** The name by digest of the one image that a search has found, or null. */
export function foundImage(found) {
  return found?.images.length === 1 ? `${found.images[0].name.split("@")[0].replace(/:[^:/]*$/, "")}@${found.digest}` : null;
}

function holderFacts({ holders, pushed_copies: copies, without_layers: lacking }, members) {
  const off = new Set(members.filter((member) => !member.mirroring).map((member) => member.name));
  const names = holders.map(({ name, suspect }) => `${name}${suspect ? " (suspect)" : ""}${off.has(name) ? " (switched off)" : ""}`);
  const list = (all) => namesText({ count: all.length, names: all }, NAMES_MAX);
  const pairs = [["On", countText(names.length, "node") + (names.length ? `: ${list(names)}` : "")]];
  if (copies.length) pairs.push(["Pushed copies", list(copies)]);
  if (lacking.length) pairs.push(["Without layers", `${list(lacking)}, which cannot serve it`]);
  return pairs;
}

function choice({ name, holders }, choose) {
  return element("li", {}, element("button", { type: "button", "data-key": name, onclick: () => choose(name) }, name, element("span", {}, countText(holders, "node"))));
}

/** The objects of an image at the time `at`. `watch` is the same callback as in `showTransfers`. */
export function showExplained(place, explained, at, watch) {
  const name = explained.image.split("@")[0];
  const rows = explained.parts.map((part) => [
    `${part.role} ${part.platform}`.trim(),
    [element("code", { title: part.digest }, shortDigest(part.digest)), " ", part.role === "layer" ? watchButton(part.digest, () => watch(name.split("/")[0], part.digest, name)) : null],
    part.size === null ? "" : sizeText(part.size),
    numberText(part.holders),
    [badge(explained.pushed && part.source === "upstream" ? "pushed_copy" : part.source), part.source === "peer" ? ` ${part.candidates[0].name}` : null],
    sentences(part.error || part.why),
  ]);
  const heads = ["Object", "Digest", { text: "Size", kind: "number" }, { text: "Other nodes", kind: "number" }, "Would come from", { text: "Reason", kind: "why" }];
  const about = `The objects as of ${timeText(at)}.${explained.complete ? "" : " The list is incomplete, because it is too long or a source was too slow."}`;
  redraw(place, table("Objects of the image", heads, rows), element("p", { class: "about" }, about));
}
