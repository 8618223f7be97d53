// The images that containers use or that are listed, and whether another node could pull each of them without its registry.
// The reasons and remedies are the report's own, which `skvaller images --at-risk` prints too.

import { countText, element, namesText, redraw, sentences, shortDigest } from "./dom.js";
import { filterFor } from "./filter.js";
import { table } from "./table.js";

const ROWS = 100;
const LISTED = { setting: "named in the settings", current: "needed by a workload", guessed: "named in an argument", earlier: "needed for a rollback" };
const HEADS = [{ text: "Image", kind: "name" }, { text: "Platform", kind: "key" }, "Runs on", "Served by", { text: "Without the registry", kind: "why" }];

function verdict(image) {
  const newer = image.covered && image.resolves_to !== image.digest ? " A pull gets the tag's newer image." : "";
  if (!image.risk) return `Can be pulled.${newer}${image.copying ? " A spare copy is being made." : ""}`;
  const isHarmless = image.copying || image.risk === "single_holder";
  const command = image.command && element("p", {}, element("code", {}, image.command));
  const workloads = image.workloads.map(({ what }) => element("p", {}, what));
  return [element("b", { class: isHarmless ? "" : "error" }, ...sentences(image.reason)), newer, " ", ...sentences(image.remedy), ...workloads, command];
}

function row(image) {
  return [
    [image.name.split("@")[0], image.digest && element("p", { class: "mono why", title: image.digest }, shortDigest(image.digest))],
    image.platform.replace("linux/", ""),
    namesText(image.running_on) || (LISTED[image.listed] ?? "workload image"),
    namesText(image.holders) || (image.covered ? "several nodes together" : "–"),
    verdict(image),
  ];
}

const summaryText = ({ summary }) => `${summary[0].toUpperCase()}${summary.slice(1)}.`;

/** The report's warnings, in the form of the agent's own problems. */
export function coverageProblems(report) {
  return (report?.gaps ?? []).filter((gap) => gap.level === "warning").map((gap) => ({ ...gap, check: gap.gap, why: "" }));
}

const noteText = ({ what, remedy }) => `${what} ${remedy}`;

/** Below the tiles, say why the check is incomplete, and why the savings may be low. */
export function showCoverNotes(place, report) {
  const notes = [];
  if (report.result === "incomplete") {
    const reasons = new Set(report.images.filter((image) => !image.covered).map((image) => image.reason));
    const hints = report.gaps.filter((gap) => gap.level === "hint").map((gap) => gap.what);
    notes.push(["The outage check is incomplete.", ...report.notes.map(noteText), ...reasons, ...hints].join(" "));
  }
  if (report.space.length) notes.push("First spare copies are downloads that no pod asked for, so they lower the savings for a while.");
  redraw(place, ...notes.map((text) => element("p", {}, ...sentences(text))));
}

/** `report` is the local API's list of running images, those at risk first. */
export function showRunning(place, report, filter) {
  const matches = filterFor(filter);
  const found = filter.trim() ? report.images.filter((image) => matches([row(image), image.running_on.names, image.holders.names], image.digest)) : report.images;
  const notes = [
    summaryText(report),
    report.joining ? "The agent is still joining the cluster, and may not know all nodes." : "",
    ...report.notes.map(noteText),
    report.covered ? "`skvaller images --at-risk` also tests that each node's runtime uses the mirror." : "",
    ...report.space.map((each) => each.summary),
    ...[...report.gaps.filter((gap) => gap.level === "hint"), ...report.hints].map(noteText),
    ...report.not_checked.map((each) => `${each.what}: ${namesText(each)}.`),
    report.total && !found.length ? "No matching images." : "",
  ];
  const more = found.length > ROWS ? element("p", { class: "empty" }, `The filter searches ${countText(found.length - ROWS, "more image")}.`) : "";
  const title = report.listed ? "Running and workload images" : "Running images";
  redraw(place, element("h2", {}, title), ...notes.filter(Boolean).map((text) => element("p", { class: "about" }, ...sentences(text))),
    report.command ? element("p", { class: "about" }, "To restore the images while the registry is up, run ", element("code", {}, report.command)) : "",
    found.length ? table(title, HEADS, found.slice(0, ROWS).map(row)) : "", more);
}
