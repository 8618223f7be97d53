// Draws the agent's problems and warnings above all views. Those of one check and level share a box.

import { element, redraw, sentences } from "./dom.js";

/** `problems` are the findings from api/status, the worst first. */
export function showProblems(place, problems) {
  const boxes = groups(problems, ({ level, check }) => `${level} ${check}`).map(box);
  place.hidden = !boxes.length;
  redraw(place, ...boxes);
}

/** `problems` are the groups of other nodes from api/status. */
export function showNodeProblems(place, problems) {
  const lines = problems.map(({ what, remedy }) => element("p", {}, element("b", {}, what), " ", ...sentences(remedy)));
  redraw(place, ...lines);
}

/** Each finding has a line. An explanation or a remedy that several of them share is given once. */
function box(findings) {
  const { level } = findings[0];
  const lines = groups(findings, (each) => each.why).flatMap((alike) => {
    const advice = [alike[0].why, ...new Set(alike.map((each) => each.remedy))].join(" ");
    return [...alike.map(({ what }) => element("p", {}, element("b", {}, ...sentences(what)))), element("p", {}, ...sentences(advice))];
  });
  lines[0].firstChild.prepend(`${level === "problem" ? "Problem" : "Warning"}${findings.length > 1 ? "s" : ""}: `);
  return element("li", { class: level }, ...lines);
}

function groups(items, keyOf) {
  return [...new Set(items.map(keyOf))].map((key) => items.filter((item) => keyOf(item) === key));
}
