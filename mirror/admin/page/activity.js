// Draws this node's recent activity in the first view: throughput by source over time, and the latest pulls.

import { durationText, element, imageText, sizeText, timeText } from "./dom.js";
import { badge } from "./panels.js";
import { table } from "./table.js";

const WINDOW_S = 60;
const PULLS_SHOWN = 6;
const PAUSE_S = 10; // a longer pause between the objects of one repository starts another pull
const SOURCES = ["upstream", "peer", "peer_in_flight", "in_flight", "store"];

/** Bytes per second that this node served to its runtime, by source, while the page was open. */
export class Throughput {
  #intervals = [];
  #last = null;

  /** Record the agent's counters. They reset when the agent restarts. */
  note({ uptime_s: to, client_bytes: bytes }) {
    const last = this.#last;
    this.#last = { to, bytes };
    if (!last || to <= last.to) {
      this.#intervals = [];
      return;
    }
    const rates = SOURCES.map((source) => Math.max(0, (bytes[source] ?? 0) - (last.bytes[source] ?? 0)) / (to - last.to));
    this.#intervals = [...this.#intervals.filter((each) => each.from > to - WINDOW_S), { from: last.to, to, rates }];
  }

  show(place) {
    const peak = Math.max(0, ...this.#intervals.map((each) => sum(each.rates)));
    const chart = svg("svg", { viewBox: `0 0 ${WINDOW_S} 1`, preserveAspectRatio: "none", "aria-hidden": "true" });
    for (const { from, to, rates } of peak ? this.#intervals : []) {
      let y = 1;
      rates.forEach((rate, index) => {
        const box = { x: WINDOW_S + from - this.#last.to, y: (y -= rate / peak), width: (to - from) * 0.85, height: rate / peak };
        if (rate) chart.append(svg("rect", { class: SOURCES[index], ...box }));
      });
    }
    const used = SOURCES.filter((_, index) => this.#intervals.some((each) => each.rates[index]));
    place.replaceChildren(
      element("h2", {}, "Throughput by source"),
      chart,
      element("p", {}, ...used.map(badge), element("span", { class: "why" }, peak ? `last minute, peak ${sizeText(peak)}/s` : "No pulls in the last minute since this page was opened.")),
    );
  }
}

/** One row for each of the runtime's latest pulls. `objects` are the responses from api/pulls, the newest first. */
export function showLatestPulls(place, objects) {
  const pulls = [];
  for (const object of objects.filter((each) => each.face === "client")) {
    let pull = pulls.findLast((each) => each.repository === object.repository);
    if (!pull || pull.began - (object.at + object.duration_s) > PAUSE_S) {
      pull = { repository: object.repository, tags: new Set(), began: Infinity, ended: 0, bytes: new Map() };
      pulls.push(pull);
    }
    if (object.tag) pull.tags.add(object.tag);
    pull.began = Math.min(pull.began, object.at);
    pull.ended = Math.max(pull.ended, object.at + object.duration_s);
    pull.bytes.set(object.source, (pull.bytes.get(object.source) ?? 0) + object.bytes);
  }
  const rows = pulls.slice(0, PULLS_SHOWN).map(({ repository, tags, began, ended, bytes }) => [
    imageText(repository, tags),
    timeText(began),
    [...bytes].sort(([, a], [, b]) => b - a).flatMap(([source]) => [badge(source), " "]),
    sizeText(sum([...bytes.values()])),
    durationText(ended - began),
  ]);
  const heads = ["Latest pulls", "Time", "Source", { text: "Size", kind: "number" }, { text: "Duration", kind: "number" }];
  place.replaceChildren(rows.length ? table("Latest pulls", heads, rows) : element("p", { class: "empty" }, "This node has not pulled anything yet."));
}

const sum = (numbers) => numbers.reduce((total, each) => total + each, 0);

function svg(tag, attributes) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}
