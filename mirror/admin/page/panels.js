// Draws the page's lists and trees. Each `show` function takes the element to fill, and data from the local API.

import { bar, countText, durationText, element, imageText, numberText, redraw, sentences, shortDigest, shortName, sizeText, timeText, words } from "./dom.js";
import { filterFor } from "./filter.js";
import { markOf, stateOf } from "./map.js";
import { table } from "./table.js";

const PULLS_SHOWN = 200;
const GROUP_S = 60; // a longer pause between the objects of one repository starts another pull
const UNFINISHED = ["running", "aborted"];
const SOURCE_NAMES = { upstream: "registry", peer_in_flight: "downloading peer", in_flight: "shared download", store: "local store", aside: "not mirrored" };

export function facts(pairs) {
  return element("dl", { class: "facts" }, ...pairs.flatMap(([name, value]) => [element("dt", {}, name), element("dd", {}, value)]));
}

export function badge(source) {
  return element("span", { class: `badge ${source}` }, SOURCE_NAMES[source] ?? words(source));
}

export function showMember(place, member) {
  if (!member) return redraw(place);
  redraw(
    place,
    element("h2", {}, member.name + (member.me ? " (this node)" : "")),
    facts([
      ["State", element("span", {}, element("span", { class: `mark ${markOf(member)}` }), stateOf(member))],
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
  redraw(place, element("h2", {}, holders ? "Nodes that have it, by zone" : "Nodes alive, by zone"), ...rows);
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

export function watchButton(key, onclick) {
  return element("button", { type: "button", class: "watch", "data-key": key, onclick }, "Show all nodes");
}

/** `leave` is called by the Close button. */
export function showHerdTitle(place, name, digest, leave) {
  const close = element("button", { type: "button", class: "watch", "data-key": "close", onclick: leave }, "Close");
  place.replaceChildren("Nodes pulling ", name, " ", element("code", { title: digest }, shortDigest(digest)), " ", close);
}

/** All nodes that are downloading an object, each below its source. */
export function showHerd(place, herd, rates) {
  redraw(place, ...herdParts(herd, rates));
}

function herdParts(herd, rates) {
  const taking = herd.nodes.filter((node) => node.taking);
  if (!taking.length) return [element("p", { class: "empty" }, "No node is fetching it now.")];
  const done = taking.reduce((sum, node) => sum + node.done, 0);
  const many = taking.length === 1 ? "node fetches" : "nodes fetch";
  const about = `${numberText(taking.length)} ${many} it, ${Math.round((100 * done) / (taking.length * herd.size || 1))} % on average. Each node is listed below its source.`;
  const parts = [element("p", { class: "about" }, about), herdTree(herd, rates)];
  const notes = [[herd.nodes.length - HERD_ROWS, "Not shown"], [herd.unasked, "No answer in time"]];
  for (const [count, what] of notes) if (count > 0) parts.push(element("p", { class: "empty" }, `${what}: ${countText(count, "node")}.`));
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
  const wanted = pulls.filter((pull) => withPeers || pull.face === "client");
  if (!wanted.length) return redraw(place, element("p", { class: "empty" }, "This node has not pulled anything recently."));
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
  const matches = filterFor(text);
  const rows = groups.flatMap(({ key, to, repository, tags, responses }) => {
    const { image = imageText(repository, tags), outcome = failed.has(key) ? "failed" : "served", progress } = byId.get(key) ?? {};
    const mark = outcome === "served" ? UNFINISHED.find((each) => each === progress) : outcome;
    const heading = element("span", {}, shortName(image) + to, ...(mark ? [" ", badge(mark)] : []));
    const found = responses.map(pullRow).filter((row, index) => matches([heading, row], responses[index].digest || responses[index].reference, responses[index].id));
    return found.length ? [{ group: heading }, ...found] : [];
  });
  if (!rows.length) return redraw(place, element("p", { class: "empty" }, "No matching pulls."));
  const heads = [{ text: "Time", kind: "key" }, "Object", "From", { text: "Reason", kind: "why" }, number("Bytes"), number("First byte"), number("Duration")];
  const shown = rows.slice(0, rows[PULLS_SHOWN - 1]?.group ? PULLS_SHOWN - 1 : PULLS_SHOWN);
  const more = rows.length > shown.length ? element("p", { class: "empty" }, `The filter searches ${countText(rows.length - shown.length, "more row")}.`) : "";
  redraw(place, table("Recent pulls", heads, shown), more);
}

function pullRow(pull) {
  const hasFailed = pull.status >= 400;
  const object = pull.digest || pull.reference;
  const why = pull.steps.length ? pull.steps.join(", ") : pull.source === "store" ? "this node had it" : "";
  return [
    element("span", { title: `request ${pull.id}` }, timeText(pull.at)),
    [pull.kind.replace(/s$/, ""), " ", element("code", { title: object }, object.includes(":") ? shortDigest(object) : object)],
    [badge(hasFailed ? "failed" : pull.source), pull.holder ? ` ${pull.holder}` : null],
    hasFailed ? element("span", { class: "error" }, why && `${why}: `, ...sentences(pull.message)) : why + (pull.complete ? "" : " (interrupted)"),
    sizeText(pull.bytes),
    durationText(pull.seconds),
    durationText(pull.duration_s),
  ];
}

export function showSettings(place, settings) {
  const rows = settings.map((each) => [element("code", {}, each.name), element("code", {}, settingText(each.value)), sentences(each.help)]);
  redraw(place, table("Settings", [{ text: "Setting", kind: "key" }, "Value", { text: "Meaning", kind: "why" }], rows));
}

function settingText(value) {
  if (value === null || value === "" || (Array.isArray(value) && !value.length)) return "–";
  return typeof value === "object" ? JSON.stringify(value) : String(value);
}
