// Draws the page's lists and trees. Each `show` function takes the element to fill, and data from the local API.

import { bar, durationText, element, imageText, numberText, redraw, shortDigest, shortName, sizeText, timeText, words } from "./dom.js";
import { table } from "./table.js";

const PULLS_SHOWN = 200;
const GROUP_S = 60; // a longer pause between the objects of one repository starts another pull
const SOURCE_NAMES = { upstream: "registry", peer_in_flight: "downloading peer", in_flight: "shared download", store: "local store", aside: "not mirrored" };

export function facts(pairs) {
  return element("dl", { class: "facts" }, ...pairs.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));
}

export function badge(source) {
  return element("span", { class: `badge ${source}` }, SOURCE_NAMES[source] ?? words(source));
}

export function showMember(place, member) {
  place.replaceChildren();
  if (!member) return;
  place.append(
    element("h2", {}, member.name + (member.me ? " (this node)" : "")),
    facts([
      ["State", element("span", {}, element("span", { class: `mark ${member.state}` }), member.state)],
      ["Zone", member.zone || "none"],
      ...(member.jobs ? [["Role", "Job agent, for builds in pods"]] : []),
      ["Address", member.address],
      ["Objects", numberText(member.objects)],
    ]),
  );
}

export function showZones(place, members, holders) {
  const zones = new Map();
  for (const member of members) {
    const counts = zones.get(member.zone) ?? { nodes: 0, alive: 0, held: 0 };
    counts.nodes += 1;
    counts.alive += member.state === "alive";
    counts.held += holders ? holders.has(member.name) : 0;
    zones.set(member.zone, counts);
  }
  const rows = [...zones.entries()].sort(([a], [b]) => (a < b ? -1 : 1)).map(([zone, counts]) => {
    const [part, what] = holders ? [counts.held, "have it"] : [counts.alive, "alive"];
    const text = `${numberText(part)} of ${numberText(counts.nodes)}`;
    return element("div", { class: "zone" }, element("span", { title: zone }, zone || "no zone"), bar(part / counts.nodes, `${text} ${what}`), text);
  });
  place.replaceChildren(element("h2", {}, holders ? "Nodes that have it, by zone" : "Nodes alive, by zone"), ...rows);
}

/** The result of a search. `choose` and `explain` are called with the image that the user selects or expands. */
export function showFound(place, found, choose, explain) {
  if (!found) return place.replaceChildren();
  if (found.error) return place.replaceChildren(element("p", { class: "error" }, found.error));
  const image = found.images.length === 1 ? found.images[0] : null;
  place.replaceChildren(element("h2", {}, image ? image.name : found.digest ? shortDigest(found.digest) : `Images matching “${found.what}”`));
  if (found.digest) {
    place.append(facts([
      [image ? "Manifest" : "Digest", element("code", {}, found.digest)],
      ["On", `${numberText(found.holders.length)} ${found.holders.length === 1 ? "node" : "nodes"}`],
    ]));
    if (image) place.append(element("p", {}, element("button", { type: "button", onclick: () => explain(`${image.name.replace(/:[^:/]*$/, "")}@${found.digest}`) }, "Show objects")));
  } else if (found.images.length) {
    place.append(element("ul", { class: "choices" }, ...found.images.map((each) => element("li", {}, element("button", { type: "button", onclick: () => choose(each.name) }, each.name, element("span", {}, `${numberText(each.holders)} nodes`))))));
  } else {
    place.append(element("p", { class: "empty" }, "No node is known to have it."));
  }
}

/** The objects of an image. `watch` is the same callback as in `showTransfers`. */
export function showExplained(place, explained, watch) {
  if (explained.error) return place.replaceChildren(element("p", { class: "error" }, explained.error));
  const name = explained.image.split("@")[0];
  const rows = explained.parts.map((part) => [
    `${part.role} ${part.platform}`.trim(),
    [element("code", { title: part.digest }, shortDigest(part.digest)), " ", part.role === "layer" ? watchButton(part.digest, () => watch(name.split("/")[0], part.digest, name)) : null],
    part.size === null ? "" : sizeText(part.size),
    numberText(part.holders),
    [badge(part.source), part.source === "peer" ? ` ${part.candidates[0].name}` : null],
    part.error || part.why,
  ]);
  const heads = ["Object", "Digest", number("Size"), number("Other nodes"), "Would come from", { text: "Reason", kind: "why" }];
  place.replaceChildren(table("Objects of the image", heads, rows));
}

const number = (text) => ({ text, kind: "number" });

function flow(name, done, size, rate) {
  const amount = size && done < size ? `${sizeText(done)} of ${sizeText(size)}` : sizeText(done);
  const speed = done === size ? "done" : `${sizeText(rate)}/s`;
  return element("div", { class: "flow" }, element("span", {}, ...name), bar(size ? done / size : 0), element("span", {}, amount), element("span", {}, speed));
}

/** A tree for each object in transfer: its source, this node, and its readers. `rates` keeps earlier samples.
 *  `watch` is called with a registry, a digest and a name when the user wants to see all nodes that pull it. */
export function showTransfers(place, transfers, me, rates, watch) {
  const objects = new Map();
  const object = (digest, size, name) => {
    if (!objects.has(digest)) objects.set(digest, { size, name, givers: new Set(), answers: [], fetching: null });
    return objects.get(digest);
  };
  for (const each of transfers.fetching) {
    const found = object(each.digest, each.size, each.registry);
    found.fetching = each;
    for (const giver of each.givers) found.givers.add(giver);
  }
  for (const each of transfers.answers) {
    const found = object(each.digest, each.size, each.repository);
    found.name = each.repository;
    found.answers.push(each);
    if (each.holder) found.givers.add(each.holder);
    else if (each.source === "upstream") found.givers.add("upstream");
  }
  const trees = [...objects.entries()].sort(([a], [b]) => (a < b ? -1 : 1)).map(([digest, each]) => {
    const nodes = [...each.givers].filter((giver) => giver !== "upstream").join(", ");
    const registry = each.givers.has("upstream") ? (nodes ? " with the registry's bytes" : "the registry") : "";
    const from = each.givers.size ? nodes + registry : "this node's store";
    const children = each.answers.map((answer) => {
      const to = answer.face === "client" ? "runtime of this node" : answer.reader || "another node";
      return element("li", {}, flow([to, " ", badge(answer.source)], answer.bytes, answer.size, rates.of(answer.id + answer.face, answer.bytes)));
    });
    const here = each.fetching
      ? flow([element("b", {}, me), " fetches"], each.fetching.fetched, each.size, rates.of(digest, each.fetching.fetched))
      : element("b", {}, me);
    return element("div", { class: "tree" },
      element("h2", {}, each.name, " ", element("code", { title: digest }, shortDigest(digest)), " ", watchButton(digest, () => watch(each.name.split("/")[0], digest, each.name))),
      element("div", {}, "from ", element("b", {}, from)),
      element("ul", {}, element("li", {}, here, element("ul", {}, ...children))));
  });
  rates.forget();
  redraw(place, ...(trees.length ? trees : [element("p", { class: "empty" }, "This node has no transfers now.")]));
}

const HERD_ROWS = 200; // further nodes are only counted

function watchButton(key, onclick) {
  return element("button", { type: "button", class: "watch", "data-key": key, onclick }, "Show all nodes");
}

/** All nodes that are downloading an object, each below its source. `leave` is called by the Close button. */
export function showHerd(place, watched, herd, rates, leave) {
  const close = element("button", { type: "button", class: "watch", "data-key": "close", onclick: leave }, "Close");
  const head = element("h2", {}, "Nodes pulling ", watched.name, " ", element("code", { title: watched.digest }, shortDigest(watched.digest)), " ", close);
  redraw(place, element("div", { class: "tree herd" }, head, ...herdParts(herd, rates)));
}

function herdParts(herd, rates) {
  if (!herd) return [element("p", { class: "empty" }, "Asking the nodes…")];
  if (herd.error) return [element("p", { class: "error" }, herd.error)];
  const taking = herd.nodes.filter((node) => node.taking);
  if (!taking.length) return [element("p", { class: "empty" }, "No node is fetching it now.")];
  const done = taking.reduce((sum, node) => sum + node.done, 0);
  const many = taking.length === 1 ? "node fetches" : "nodes fetch";
  const about = `${numberText(taking.length)} ${many} it, ${Math.round((100 * done) / (taking.length * herd.size || 1))} % on average. Each node is listed below its source.`;
  const parts = [element("p", { class: "about" }, about), herdTree(herd, rates)];
  const notes = [[herd.nodes.length - HERD_ROWS, "are not shown"], [herd.unasked, "did not answer in time"]];
  for (const [count, what] of notes) if (count > 0) parts.push(element("p", { class: "empty" }, `${numberText(count)} nodes ${what}.`));
  return parts;
}

function herdTree(herd, rates) {
  const rows = new Map(herd.nodes.map((node) => [node.name, herdRow(node, herd.size, rates)]));
  rates.forget();
  const children = new Map();
  for (const node of herd.nodes) {
    const giver = rows.has(node.giver) ? node.giver : "";
    children.set(giver, [...(children.get(giver) ?? []), node.name]);
  }
  const drawn = new Set(); // nodes report at different moments, so there may be cycles
  const below = (names) => {
    const list = element("ul");
    for (const name of names) {
      if (drawn.has(name) || drawn.size >= HERD_ROWS) continue;
      drawn.add(name);
      list.append(element("li", {}, rows.get(name), ...(children.has(name) ? [below(children.get(name))] : [])));
    }
    return list;
  };
  return below([...(children.get("") ?? []), ...rows.keys()]);
}

function herdRow(node, size, rates) {
  const name = [element("b", {}, node.name), node.zone ? ` ${node.zone}` : ""];
  if (node.in_pieces?.length) name.push(element("span", { class: "why" }, ` in pieces from ${node.in_pieces.join(", ")}`));
  if (node.taking) return flow(node.giver ? name : [...name, " ", badge("upstream")], node.done, size, rates.of(node.name, node.done));
  const why = node.held ? "has it" : node.answers ? "status unknown" : "no response";
  return element("div", { class: "flow" }, element("span", {}, ...name), element("span", { class: "why" }, why));
}

/** The recent responses, grouped by pull. `imagePulls` has the outcomes of the latest pulls. */
export function showPulls(place, pulls, imagePulls, text, withPeers) {
  const byId = new Map(imagePulls.map((each) => [each.id, each]));
  const failed = new Set(pulls.filter((pull) => pull.status >= 400).map((pull) => pull.pull));
  const wanted = pulls.filter((pull) => (withPeers || pull.face === "client") && matches(pull, text)).slice(0, PULLS_SHOWN);
  if (!wanted.length) return place.replaceChildren(element("p", { class: "empty" }, "No matching pulls."));
  const groups = [];
  for (const pull of wanted) {
    const to = pull.face === "client" ? "" : ` to ${pull.reader || "another node"}`;
    const key = pull.pull || pull.repository + to;
    let group = groups.findLast((each) => each.key === key);
    if (!group || (!pull.pull && group.at - pull.at > GROUP_S)) groups.push((group = { key, to, repository: pull.repository, tags: new Set(), responses: [] }));
    if (pull.tag) group.tags.add(pull.tag);
    group.at = pull.at;
    group.responses.push(pull);
  }
  const rows = groups.flatMap(({ key, to, repository, tags, responses }) => {
    const { image = imageText(repository, tags), outcome = failed.has(key) ? "failed" : "served" } = byId.get(key) ?? {};
    const heading = element("span", {}, shortName(image) + to, ...(outcome === "served" ? [] : [" ", badge(outcome)]));
    return [{ group: heading }, ...responses.map(pullRow)];
  });
  const heads = [{ text: "Time", kind: "key" }, "Object", "From", { text: "Reason", kind: "why" }, number("Bytes"), number("First byte"), number("Duration")];
  place.replaceChildren(table("Recent pulls", heads, rows));
}

function pullRow(pull) {
  const [hasFailed, object] = [pull.status >= 400, pull.digest || pull.reference];
  const why = pull.steps.length ? pull.steps.join(", ") : pull.source === "store" ? "this node had it" : "";
  return [
    element("span", { title: `request ${pull.id}` }, timeText(pull.at)),
    [pull.kind.replace(/s$/, ""), " ", element("code", { title: object }, object.includes(":") ? shortDigest(object) : object)],
    [badge(hasFailed ? "failed" : pull.source), pull.holder ? ` ${pull.holder}` : null],
    hasFailed ? element("span", { class: "error" }, why && `${why}: `, pull.message) : why + (pull.complete ? "" : " (interrupted)"),
    sizeText(pull.bytes),
    durationText(pull.seconds),
    durationText(pull.duration_s),
  ];
}

function matches(pull, text) {
  return !text || [`${pull.repository}:${pull.tag}`, pull.digest || pull.reference, pull.holder, pull.reader, pull.id, pull.source].some((field) => field.includes(text));
}

export function showSettings(place, settings) {
  const rows = settings.map((each) => [element("code", {}, each.name), element("code", {}, settingText(each.value)), each.help]);
  place.replaceChildren(table("Settings", [{ text: "Setting", kind: "key" }, "Value", { text: "Meaning", kind: "why" }], rows));
}

function settingText(value) {
  if (value === null || value === "" || (Array.isArray(value) && !value.length)) return "–";
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
