// Builds tables that also fit a phone, where each row becomes a block of labelled cells.

import { element } from "./dom.js";

/** Build a table. Each of `heads` is a text or `{text, kind, sort, order}`: `kind` is the cells' class, `sort` the click
 *  handler of a sortable column, and `order` is ascending, descending or none. Each of `rows` is a list of cells (an
 *  element, a text or a list of these), or `{group}` for a heading above the following rows. */
export function table(name, heads, rows) {
  const columns = heads.map((head) => (typeof head === "string" ? { text: head, kind: "" } : head));
  const top = element("tr", { role: "row" }, ...columns.map(headCell));
  const body = rows.map((row) => (row.group ? groupRow(row.group, columns.length) : cellsRow(row, columns)));
  return element("table", { role: "table", "aria-label": name, class: columns.some((each) => each.sort) ? "sorts" : "" },
    element("thead", { role: "rowgroup" }, top), element("tbody", { role: "rowgroup" }, ...body));
}

function headCell({ text, kind, sort, order }) {
  const arrow = { ascending: " ▲", descending: " ▼" }[order] ?? "";
  const content = sort ? element("button", { type: "button", "data-key": `sort-${text}`, onclick: sort }, text, element("span", { "aria-hidden": "true" }, arrow)) : text;
  return element("th", { role: "columnheader", class: kind, "aria-sort": sort ? order : undefined }, content);
}

function groupRow(group, columns) {
  return element("tr", { class: "group", role: "row" }, element("th", { colspan: columns, role: "rowheader" }, group));
}

function cellsRow(cells, columns) {
  return element("tr", { role: "row" }, ...cells.map((cell, place) => {
    const { text, kind } = columns[place];
    const parts = (Array.isArray(cell) ? cell : [cell]).filter((part) => part !== null && part !== "");
    return element("td", { role: "cell", class: `${kind}${parts.length ? "" : " nothing"}`, "data-head": text }, ...parts);
  }));
}
