// The images that were pushed to the cluster, and the nodes that hold them.

import { countText, durationText, element, redraw, sizeText } from "./dom.js";
import { filterFor } from "./filter.js";
import { table } from "./table.js";

const ROWS = 200;
const HEADS = ["Image", "Digest", "Size", "Copies", "Nodes", "Age", "Expires"];

function expiryText(image, now) {
  if (!image.expires_at) return "never";
  return image.expires_at > now ? `in ${durationText(image.expires_at - now)}` : "when unused";
}

/** `view` is the local API's list of pushed images. Draws nothing if there are none.
 *  `tags` is its list of pulled images, by which the filter also finds the nodes that have pulled one. */
export function showPushed(place, view, filter, tags) {
  if (!view.images.length) return redraw(place);
  const missing = (image) => image.copies_wanted - image.holders.length;
  const row = (image) => [
    image.name,
    image.digest.slice(0, 19),
    sizeText(image.size),
    `${image.holders.length} of ${image.copies_wanted}${image.lost ? ", lost" : missing(image) > 0 ? ", too few" : ""}`,
    [...image.holders, ...(image.extra_copies ?? []).map((name) => `${name} (extra)`)].join(", "),
    durationText(Math.max(0, view.now - image.pushed_at)),
    expiryText(image, view.now),
  ];
  const pulledOn = new Map(tags?.images.filter((each) => each.pushed).map((each) => [each.name, each.on]));
  const matches = filterFor(filter);
  const found = view.images.filter((image) => matches([row(image), pulledOn.get(image.name)], image.digest)).sort((a, b) => missing(b) - missing(a));
  const more = found.length > ROWS ? element("p", { class: "empty" }, `The filter searches ${countText(found.length - ROWS, "more image")}.`) : "";
  const list = found.length ? table("Pushed images", HEADS, found.slice(0, ROWS).map(row)) : element("p", { class: "about" }, "No matching pushed images.");
  const problems = view.problems.map((text) => element("p", { class: "about error" }, text));
  redraw(place, element("h2", {}, "Pushed images"), ...problems, list, more);
}
