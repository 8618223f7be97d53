// The images that containers use or that are listed, and whether another node could pull each of them without its registry.

import { byId, countText, element, numberText, redraw, shortDigest } from "./dom.js";
import { table } from "./table.js";

const ROWS = 100;
const NAMES = 3; // the number of nodes that a cell names
const LISTED = { setting: "listed in the settings", current: "listed for a workload", guessed: "named in an argument", earlier: "listed for a rollback" };
const HEADS = [{ text: "Image", kind: "name" }, { text: "Platform", kind: "key" }, "Runs on", "Served by", { text: "Without the registry", kind: "why" }];

function namesText({ count, names }) {
  return names.slice(0, NAMES).join(", ") + (count > NAMES ? ` and ${numberText(count - NAMES)} more` : "");
}

function verdict(image) {
  if (image.covered && image.risk !== "no_lasting_copy") {
    const newer = image.resolves_to !== image.digest ? " A pull gets the tag's newer image." : "";
    return `Can be pulled${image.risk ? ", but depends on one node" : ""}.${newer}${image.copying ? " A spare copy is being made." : ""}`;
  }
  const command = image.command && element("p", {}, element("code", {}, image.command));
  return [element("b", { class: image.copying ? "" : "error" }, image.reason), ` ${image.remedy}`, command];
}

/** The name, value, remark and class of the tile that sums up the report. */
export function coverageTile({ covered, total, unchecked, listed, copying, gaps, needs_operator: lost, no_lasting_copy: transient, unreported_nodes: unreported }) {
  const tile = [listed ? "Running and listed" : "Running images", `${numberText(covered - transient)} of ${numberText(total)}`];
  const atRisk = total - covered - unchecked + transient;
  if (copying && copying >= atRisk && !lost.count) return [...tile, `covered; copying ${numberText(copying)}`];
  if (atRisk) return [...tile, `covered; ${numberText(atRisk)} at risk`, "bad"];
  if (gaps.some((each) => each.level === "warning")) return [...tile, "covered for now", "bad"];
  if (gaps.some((each) => each.gap === "list_missing")) return [...tile, "covered; workloads unknown"];
  if (unchecked) return [...tile, `covered; ${numberText(unchecked)} unchecked`];
  return [...tile, unreported.count ? `covered; ${countText(unreported.count, "node")} not included` : "covered in an outage"];
}

/** The report's warnings, in the form of the agent's own problems. */
export function coverageProblems(report) {
  return (report?.gaps ?? []).filter((gap) => gap.level === "warning").map((gap) => ({ ...gap, check: gap.gap, why: "" }));
}

let drawn = "";

/** `report` is the local API's list of running images, those at risk first. Draws nothing if there are none. */
export function showRunning(place, report) {
  const wanted = byId("image-text").value.trim().toLowerCase().split(/\s+/);
  const found = report.images.filter((image) => wanted.every((word) => image.name.includes(word) || image.digest?.startsWith(word)));
  const shown = found.slice(0, ROWS);
  const notes = [
    ...report.space.map((each) => each.summary),
    ...[...report.gaps.filter((gap) => gap.level === "hint"), ...report.hints].map((each) => `${each.what} ${each.remedy}`),
    ...report.not_checked.map((each) => `${each.what}: ${namesText(each)}.`),
  ];
  // Redrawing would clear the selection of a user who is copying a command.
  const content = JSON.stringify([report.summary, report.gaps, notes, report.command, found.length, shown]);
  if (content === drawn || place.matches(":active")) return;
  drawn = content;
  if (!report.total && !report.gaps.length && !notes.length) return redraw(place);
  const rows = shown.map((image) => [
    [image.name.split("@")[0], image.digest && element("p", { class: "mono why", title: image.digest }, shortDigest(image.digest))],
    image.platform.replace("linux/", ""),
    namesText(image.running_on) || LISTED[image.listed],
    namesText(image.holders) || (image.covered ? "several nodes together" : "no node"),
    verdict(image),
  ]);
  const more = found.length > ROWS ? element("p", { class: "empty" }, `The filter searches ${countText(found.length - ROWS, "more image")}.`) : "";
  const title = report.listed ? "Running and listed images" : "Running images";
  const hints = notes.map((text) => element("p", { class: "about" }, text));
  redraw(place, element("h2", {}, title), element("p", { class: "about" }, `${report.summary}.`), ...hints,
    report.command ? element("p", { class: "about" }, "To restore the images while the registry is up, run ", element("code", {}, report.command)) : "",
    rows.length ? table(title, HEADS, rows) : "", more);
}
