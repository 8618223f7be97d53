// The searchable, sortable list of the cluster's images. The browser has the whole list and draws one page of it.

import { bar, byId, countText, element, numberText, redraw, sizeText } from "./dom.js";
import { filterFor } from "./filter.js";
import { table } from "./table.js";

const ROWS = 100; // drawn at a time
const COLUMNS = [
  ["Image", "name", "name"],
  ["Size", "size", "number"],
  ["Nodes", "nodes", "number"],
  ["Zones", "zones", "number"],
];

const sizeOf = (image) => (image.size === null ? "–" : sizeText(image.size));

export class ImageList {
  #list = { images: [], left_out: 0 };
  #nodes = 0;
  #filter = "";
  #sortedBy = "nodes";
  #descending = true;
  #start = 0;
  #choose;

  /** `choose` is called with the name of the image that the user clicks. */
  constructor(choose) {
    this.#choose = choose;
  }

  /** `list` is the response of api/images, and `nodes` the number of nodes in the cluster. */
  show(list, nodes, filter) {
    if (filter !== this.#filter) this.#start = 0;
    this.#list = { ...list, images: list.images.filter((image) => !image.pushed) }; // those have their own table
    this.#nodes = nodes;
    this.#filter = filter;
    this.#draw();
  }

  #draw() {
    const nodes = this.#nodes;
    const matches = filterFor(this.#filter);
    const found = this.#list.images.filter((image) => matches([image.name, sizeOf(image), image.on], image.digest));
    found.sort((a, b) => this.#compare(a, b));
    const start = Math.min(this.#start, Math.max(0, ROWS * Math.floor((found.length - 1) / ROWS)));
    const heads = COLUMNS.map(([text, key, kind]) => ({
      text, kind,
      order: key !== this.#sortedBy ? "none" : this.#descending ? "descending" : "ascending",
      sort: () => this.#sort(key),
    }));
    const rows = found.slice(start, start + ROWS).map((image) => [
      element("button", { type: "button", class: "link", title: image.digest, "data-key": image.name, onclick: () => this.#choose(image.name) }, image.name),
      sizeOf(image),
      [numberText(image.nodes), " ", bar(image.nodes / Math.max(1, nodes), `of ${countText(nodes, "node")}`)],
      numberText(image.zones),
    ]);
    const place = byId("image-list");
    if (found.length) redraw(place, table("Images", heads, rows));
    else redraw(place, element("p", { class: "empty" }, this.#list.images.length ? "No matching images." : "No node has pulled a tag from a registry yet."));
    this.#showPages(start, found.length);
  }

  #compare(a, b) {
    const [first, second] = [a[this.#sortedBy], b[this.#sortedBy]];
    if (first === second) return a.name < b.name ? -1 : 1;
    if (first === null || second === null) return first === null ? 1 : -1; // unknown sizes come last
    return (first < second ? -1 : 1) * (this.#descending ? -1 : 1);
  }

  #sort(key) {
    this.#descending = key === this.#sortedBy ? !this.#descending : key !== "name";
    this.#sortedBy = key;
    this.#browse(0);
  }

  #browse(start) {
    this.#start = start;
    this.#draw();
  }

  #showPages(start, count) {
    const end = Math.min(start + ROWS, count);
    const text = count > ROWS ? `${numberText(start + 1)} to ${numberText(end)} of ${numberText(count)} images` : countText(count, "image");
    const more = this.#list.left_out ? `, and ${numberText(this.#list.left_out)} not listed` : "";
    const turn = (name, to, possible) => element("button", { type: "button", "data-key": name, disabled: !possible, onclick: () => this.#browse(to) }, name);
    const buttons = count > ROWS ? [turn("Previous", start - ROWS, start > 0), turn("Next", start + ROWS, end < count)] : [];
    redraw(byId("image-pages"), element("span", { role: "status" }, text + more), ...buttons);
  }
}
