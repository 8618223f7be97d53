// Draws the gossip view from the status events: charts of the last minutes, and a table of all counters.

import { element, numberText, sizeText, words } from "./dom.js";
import { table } from "./table.js";

const SAMPLES_MAX = 180;
const perSecond = (name) => (now, before, s) => (now.gossip[name] - before.gossip[name]) / s;
const CHARTS = [
  ["Bytes in", perSecond("bytes_in"), (rate) => `${sizeText(rate)}/s`],
  ["Bytes out", perSecond("bytes_out"), (rate) => `${sizeText(rate)}/s`],
  ["Messages in", perSecond("messages_in"), (rate) => `${rate.toFixed(1)}/s`],
  ["Messages out", perSecond("messages_out"), (rate) => `${rate.toFixed(1)}/s`],
  ["Objects and tags known", (now) => now.index.keys, numberText],
  ["Index lag", (now) => now.index.lag_seconds, (lag) => `${lag.toFixed(1)} s`],
];
const MEANING = {
  duplicates: "deltas that this node already had",
  gaps: "times that a message was missing",
  syncs: "comparisons with another node that found a difference",
  audit_mismatches: "repaired contradictions; more than 0 is a defect",
  suspicions: "nodes that this node suspected of failing",
  refutations: "times that this node refuted a suspicion",
  downs: "nodes that went down",
  rebases: "nodes that restarted with unchanged content",
  refused_connections: "connections without the cluster secret",
  conflicts: "other nodes with this node's name",
};

export class Gossip {
  #samples = [];

  note(status) {
    this.#samples.push({ at: performance.now() / 1000, status });
    if (this.#samples.length > SAMPLES_MAX) this.#samples.shift();
  }

  show(charts, counters) {
    charts.replaceChildren(...CHARTS.map(([title, value, text]) => this.#chart(title, value, text)));
    const last = this.#samples.at(-1);
    const first = this.#samples.at(-11) ?? this.#samples[0];
    const rows = Object.entries(last.status.gossip).map(([name, count]) => {
      const total = typeof count === "object" ? Object.values(count).reduce((sum, each) => sum + each, 0) : count;
      const before = first.status.gossip[name];
      const was = typeof before === "object" ? Object.values(before).reduce((sum, each) => sum + each, 0) : before;
      const rate = last === first ? 0 : (total - was) / (last.at - first.at);
      const reasons = typeof count === "object" ? Object.entries(count).map(([reason, each]) => `${words(reason)} ${numberText(each)}`).join(", ") : "";
      return [words(name), numberText(total), `${rate.toFixed(1)}/s`, reasons || (MEANING[name] ?? "")];
    });
    const heads = [{ text: "Count", kind: "key" }, { text: "Total", kind: "number" }, { text: "Rate", kind: "number" }, { text: "Meaning", kind: "why" }];
    counters.replaceChildren(table("Counts", heads, rows));
  }

  #chart(title, value, text) {
    const values = [];
    for (let index = 1; index < this.#samples.length; index += 1) {
      const [before, now] = [this.#samples[index - 1], this.#samples[index]];
      values.push(value(now.status, before.status, Math.max(0.1, now.at - before.at)));
    }
    const most = Math.max(...values, 1e-9);
    const points = values.map((each, index) => `${(index / Math.max(30, values.length - 1)) * 100},${50 - (each / most) * 46}`);
    const svg = document.createElementNS("http://www.w3.org/2000/svg", "svg");
    svg.setAttribute("viewBox", "0 0 100 52");
    svg.setAttribute("preserveAspectRatio", "none");
    svg.setAttribute("aria-hidden", "true");
    const line = document.createElementNS("http://www.w3.org/2000/svg", "polyline");
    line.setAttribute("points", points.join(" "));
    svg.append(line);
    const now = values.length ? text(values.at(-1)) : "–";
    return element("div", { class: "chart" }, element("h3", {}, title, element("b", {}, now)), svg);
  }
}
