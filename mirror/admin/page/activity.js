// Draws this node's recent activity in the first view: throughput by source over time, and the latest pulls.

import { durationText, element, redraw, sentences, shortName, sizeText, timeText } from "./dom.js";
import { badge } from "./panels.js";
import { table } from "./table.js";

const WINDOW_S = 60;
const PULLS_SHOWN = 8;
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

/** One row for each of the latest pulls, which are given newest first. Failed attempts at one image share a row. */
export function showLatestPulls(place, pulls) {
  const shown = [];
  for (const pull of pulls) {
    const later = shown.findLast((each) => each.image === pull.image && each.prefetch === pull.prefetch);
    if (later?.outcome === "failed" && pull.outcome === "failed") later.attempts += 1;
    else shown.push({ ...pull, attempts: 1 });
  }
  const rows = shown.slice(0, PULLS_SHOWN).map((pull) => [
    [element("span", { title: pull.image }, shortName(pull.image)), pull.prefetch ? " (prefetch)" : null, remark(pull)],
    timeText(pull.at),
    sourcesOf(pull).flatMap((source) => [badge(source), " "]),
    pull.outcome === "failed" || ["lookup", "running"].includes(pull.progress) ? "" : sizeText(sum(Object.values(pull.bytes))),
    pull.progress === "running" ? "" : durationText(pull.duration_s),
  ]);
  const heads = ["Latest pulls", { text: "Time", kind: "key" }, "Source", { text: "Size", kind: "number" }, { text: "Duration", kind: "number" }];
  redraw(place, rows.length ? table("Latest pulls", heads, rows) : element("p", { class: "empty" }, "This node has not pulled anything yet."));
}

function sourcesOf({ outcome, progress, bytes }) {
  if (outcome !== "served") return [outcome];
  return progress === "finished" ? Object.keys(bytes).sort((a, b) => bytes[b] - bytes[a]) : [progress];
}

function remark({ outcome, progress, reason, attempts, last_known: isLastKnown }) {
  if (outcome === "failed") return element("p", { class: "error" }, `Failed${attempts > 1 ? ` ${attempts} times` : ""}, because `, ...sentences(reason));
  if (outcome === "fallback") return element("p", { class: "why" }, "Left to the registry, because ", ...sentences(reason));
  const texts = [
    isLastKnown && "The tag's last known image, during an outage.",
    progress === "lookup" && "Nothing was downloaded.",
    progress === "aborted" && "A download ended before it was complete.",
  ].filter(Boolean);
  return texts.length ? element("p", { class: "why" }, texts.join(" ")) : null;
}

const sum = (numbers) => numbers.reduce((total, each) => total + each, 0);

function svg(tag, attributes) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}
