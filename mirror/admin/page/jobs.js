// Draws the prefetch jobs: for each image, the nodes that have finished, and the progress of the others.

import { bar, countText, durationText, element, namesText, numberText, redraw, sentences, sizeText } from "./dom.js";
import { filterFor } from "./filter.js";
import { table } from "./table.js";

const ROWS = 200; // further rows are only counted
const HEADS = ["Node", "State", { text: "Progress", kind: "why" }];
const ENDED = new Set(["present", "done"]);

/** Jobs that only make a spare copy are left to the table of the cover. */
const isPrefetch = (job) => job.sources.join() !== "copies";

/** `view` is the response of api/prefetch, and `me` this node's name. Draws nothing if there are no jobs. */
export function showPrefetching(place, view, me, filter) {
  const images = new Map();
  for (const node of [{ name: me, images: view.here }, ...view.nodes]) {
    for (const each of node.images.filter(isPrefetch)) images.set(each.image, [...(images.get(each.image) ?? []), { ...each, node: node.name }]);
  }
  if (!images.size) return redraw(place);
  const matches = filterFor(filter);
  const rows = [...images.entries()].sort(([a], [b]) => (a < b ? -1 : 1)).flatMap(([image, jobs]) => {
    const ended = jobs.filter((each) => ENDED.has(each.state));
    const group = `${image}: ${numberText(ended.length)} of ${countText(jobs.length, "prefetch job")} done`;
    const all = [...jobs.filter((each) => !ENDED.has(each.state)).map(nodeRow), ...(ended.length ? [endedRow(ended)] : [])];
    const found = all.filter((row) => matches([group, row]));
    return found.length ? [{ group }, ...found] : [];
  });
  const more = rows.length > ROWS ? element("p", { class: "empty" }, `The filter searches ${countText(rows.length - ROWS, "more row")}.`) : "";
  const list = rows.length ? table("Prefetched images", HEADS, rows.slice(0, ROWS)) : element("p", { class: "about" }, "No matching prefetch jobs.");
  redraw(place, element("h2", {}, "Prefetching"), list, more);
}

function nodeRow(each) {
  const amount = each.bytes_total ? `${sizeText(each.bytes_done)} of ${sizeText(each.bytes_total)}` : "";
  const progress = each.state === "pulling" && amount ? [bar(each.bytes_done / each.bytes_total, amount), ` ${amount}`] : sentences(each.reason);
  return [each.node, each.state, progress];
}

function endedRow(jobs) {
  const slowest = Math.max(...jobs.map((each) => each.seconds));
  const time = `${jobs.length > 1 ? "the slowest " : ""}took ${durationText(slowest)}`;
  return [namesText({ count: jobs.length, names: jobs.map((each) => each.node) }), "done", slowest ? time : ""];
}
