// Draws the tiles at the top. Each takes its figure from one feed, and says so if that is missing or old.

import { countText, element, namesText, numberText, redraw, sizeText, timeText } from "./dom.js";
import { stateText } from "./map.js";

/** `status`, `savings` and `cover` are feeds. `rates` has the bytes per second to the `runtime` and to `peers`. */
export function showTiles(place, { status, savings, cover }, rates) {
  const now = status.state === "old" ? "" : " now";
  const tiles = [
    tile("Nodes alive", status, nodes),
    tile("Saved on this node", savings, ({ here }) => savedHere(here, status.value?.recent_fallbacks)),
    tile("Saved in the cluster", savings, savedInCluster),
    tile(cover.value?.listed ? "Workload images" : "Running images", cover, covered),
    tile(`To the runtime${now}`, status, () => ({ figure: `${sizeText(rates.runtime)}/s`, remark: `${sizeText(rates.peers)}/s to other nodes` })),
    tile(`Downloads${now}`, status, (each) => ({ figure: numberText(each.transfers), remark: `${each.uploads} of ${countText(each.upload_slots, "upload")}` })),
    tile("Objects known", status, ({ index }) => ({ figure: numberText(index.keys), remark: index.owners_behind ? `${index.lag_seconds.toFixed(1)} s behind` : "up to date" })),
  ];
  const { here = 0, pulled = 0 } = status.value?.new_containers ?? {};
  if (here + pulled) tiles.push(tile("Containers started", status, () => ({ figure: numberText(here + pulled), remark: `${numberText(pulled)} waited for an image pull` })));
  redraw(place, ...tiles);
}

/** `describe` returns the `figure`, a `remark`, and optionally a class `kind` and the `view` that has the details. */
function tile(name, feed, describe) {
  const { figure, remark, kind, view } = content(feed, describe);
  const more = view ? element("a", { href: `#${view}`, "data-key": view }, remark) : remark;
  return element("div", { class: kind, "data-state": feed.state }, element("dt", {}, name), element("dd", {}, figure, " ", element("small", {}, more)));
}

function content(feed, describe) {
  if (feed.state === "current") return describe(feed.value);
  if (feed.state === "old") return { figure: describe(feed.value).figure, remark: `as of ${timeText(feed.at / 1000)}` };
  return { figure: "–", remark: feed.state === "loading" ? "loading" : "not loaded" };
}

function nodes({ members, node_problems: others, problems }) {
  const figure = numberText(members.alive ?? 0);
  if (!others.length) return { figure, remark: problems.some((each) => each.level === "problem") ? "this node has a problem" : "all healthy" };
  const remark = others.map((each) => `${each.count > 1 ? numberText(each.count) : namesText(each)} ${stateText(each.state)}`).join(", ");
  return { figure, remark, kind: others.every((each) => each.state === "left") ? undefined : "bad", view: "nodes" };
}

// The totals count a pull by its manifest. Its layers may still have bypassed the agent.
const manifests = (totals) => `${numberText(totals.saved_pulls)} of ${countText(totals.pulls, "manifest")}`;

function savedHere(here, fallbacks) {
  return { figure: sizeText(here.saved_bytes), remark: fallbacks ? `${countText(fallbacks, "recent pull")} bypassed` : `${manifests(here)} from the cluster` };
}

function savedInCluster({ cluster, told, nodes: all }) {
  const agents = told < all ? `${numberText(told)} of ${numberText(all)} running agents` : "running agents only";
  return { figure: sizeText(cluster.saved_bytes), remark: `${manifests(cluster)}, on ${agents}` };
}

/** The report's `result` is that of `skvaller images --at-risk`, so the tile only has to word it. */
function covered({ result, joining, total, covered: pullable, unchecked, copying, gaps, no_lasting_copy: transient }) {
  const view = "cover";
  const figure = `${numberText(pullable - transient)} of ${numberText(total)}`;
  const atRisk = total - pullable - unchecked + transient;
  if (result === "incomplete" && !pullable) return { figure: "Unknown", remark: "outage check incomplete", kind: "unsure", view };
  if (result === "incomplete") return { figure, remark: `work in an outage; ${unchecked ? `${numberText(unchecked)} unchecked` : "check incomplete"}`, kind: "unsure", view };
  if (result === "copying") return { figure, remark: `work in an outage; copying ${numberText(copying)}`, view };
  if (result !== "covered") return { figure, remark: atRisk ? `work in an outage; ${numberText(atRisk)} at risk` : "work in an outage for now", kind: "bad", view };
  if (gaps.some((each) => each.level === "warning")) return { figure, remark: "work in an outage for now", kind: "bad", view };
  if (joining) return { figure, remark: "work in an outage; still joining the cluster", kind: "unsure", view };
  return total ? { figure, remark: "work in an outage", view } : { figure: "0", remark: "nothing to check" };
}
