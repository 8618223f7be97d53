// Draws the prefetch jobs: for each image, how many nodes have it, and the progress of the others.

import { bar, durationText, element, numberText, redraw, sizeText } from "./dom.js";
import { table } from "./table.js";

const ROWS = 200; // further rows are only counted
const HEADS = ["Node", "State", { text: "Progress", kind: "why" }];
const ENDED = new Set(["present", "done"]);

/** Jobs that only make a spare copy are left to the table of the cover. */
const isPrefetch = (job) => job.sources.join() !== "copies";

/** `view` is the response of api/prefetch, and `me` this node's name. Draws nothing if there are no jobs. */
export function showPrefetching(place, view, me) {
  const images = new Map();
  for (const node of [{ name: me, images: view.here }, ...view.nodes]) {
    for (const each of node.images.filter(isPrefetch)) images.set(each.image, [...(images.get(each.image) ?? []), { ...each, node: node.name }]);
  }
  if (!images.size) return redraw(place);
  const rows = [...images.entries()].sort(([a], [b]) => (a < b ? -1 : 1)).flatMap(([image, nodes]) => {
    const open = nodes.filter((each) => !ENDED.has(each.state));
    const slowest = Math.max(...nodes.map((each) => each.seconds));
    const done = `${numberText(nodes.length - open.length)} of ${numberText(nodes.length)} nodes have it`;
    return [{ group: `${image}: ${done}${slowest ? `, the slowest fetched it in ${durationText(slowest)}` : ""}` }, ...open.map(nodeRow)];
  });
  const more = rows.length > ROWS ? element("p", { class: "empty" }, `${numberText(rows.length - ROWS)} more are not shown.`) : null;
  redraw(place, element("h2", {}, "Prefetching"), table("Prefetched images", HEADS, rows.slice(0, ROWS)), more ?? "");
}

function nodeRow(each) {
  const amount = each.bytes_total ? `${sizeText(each.bytes_done)} of ${sizeText(each.bytes_total)}` : "";
  const progress = each.state === "pulling" && amount ? [bar(each.bytes_done / each.bytes_total, amount), ` ${amount}`] : each.reason;
  return [each.node, each.state, progress];
}
