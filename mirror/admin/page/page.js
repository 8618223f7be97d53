// The entry point of the live page. It subscribes to the agent's events and polls its local API, and contacts no other host.

import { Throughput, showLatestPulls } from "./activity.js";
import { byId, countText, durationText, element, numberText, sizeText } from "./dom.js";
import { Gossip } from "./gossip.js";
import { ImageList } from "./images.js";
import { ClusterMap } from "./map.js";
import { showExplained, showFound, showHerd, showMember, showPulls, showSettings, showTransfers, showZones } from "./panels.js";
import { showPrefetching } from "./prefetch.js";
import { showProblems } from "./problems.js";
import { showPushed } from "./pushed.js";
import { Rates } from "./rates.js";
import { coverageProblems, coverageTile, showRunning } from "./running.js";

const VIEWS = ["cluster", "images", "transfers", "pulls", "gossip", "settings"];
const THEMES = ["system", "light", "dark"];
const PULLS_KEPT = 500;
const SILENCE_MS = 5000; // without an event for this long, the connection is shown as lost
const HERD_MS = 1500; // how often the nodes that pull the selected object are polled
const SAVINGS_MS = 5000;
const IMAGES_MS = 10000;
const COVERAGE_MS = 15000;
const PREFETCH_MS = 2000;
const SIZES_MS = 1000; // the faster interval while image sizes are still arriving

const gossip = new Gossip();
const throughput = new Throughput();
const OBJECT_S = 8; // the window for rates: a slow client's progress stalls for seconds while the socket buffer is full
const rates = new Rates(OBJECT_S);
const served = new Rates();
let herdRates = new Rates(OBJECT_S);
const state = { status: null, savings: null, running: null, coverage: null, members: [], transfers: { answers: [], fetching: [] }, pulls: [], imagePulls: [], holders: null, watched: null, view: "cluster" };
const map = new ClusterMap(byId("map"), (member) => showMember(byId("node-detail"), member), showTip);

const images = new ImageList((name) => {
  choose("cluster", true);
  find(name);
});

async function ask(question, query = {}) {
  const response = await fetch(`api/${question}?${new URLSearchParams(query)}`);
  return response.json();
}

// The agent's event stream.

let lastEventAt = performance.now();

function listen() {
  const feed = new EventSource("api/events");
  const on = (name, take) => feed.addEventListener(name, (event) => {
    lastEventAt = performance.now();
    link("live");
    take(JSON.parse(event.data));
  });
  on("status", takeStatus);
  on("members", (members) => {
    state.members = members;
    map.show(members);
    showZones(byId("zones"), members, state.holders);
    if (state.view === "images" && images.nodes !== alive()) show();
    const selected = members.find((member) => member.name === map.selected);
    if (map.selected) showMember(byId("node-detail"), selected);
  });
  on("transfers", (transfers) => {
    state.transfers = transfers;
    const moving = transfers.answers.length + transfers.fetching.length;
    byId("transfers-count").textContent = moving || "";
    if (state.view === "transfers") show();
  });
  on("pulls", (pulls) => {
    state.pulls = [...pulls, ...state.pulls.filter((old) => old.number < pulls.at(-1).number)].slice(0, PULLS_KEPT);
    if (state.view === "pulls") show();
  });
  on("image-pulls", (pulls) => {
    state.imagePulls = pulls;
    showLatestPulls(byId("latest-pulls"), pulls);
    if (state.view === "pulls") show();
  });
  feed.addEventListener("error", () => {
    link("lost");
    if (feed.readyState === EventSource.CLOSED) setTimeout(listen, 3000);
  });
}

const alive = () => state.members.filter((member) => member.state === "alive").length;

function link(how) {
  byId("link").dataset.link = how;
  const text = { live: "live", lost: "the agent does not answer; trying again" }[how];
  if (byId("link-text").textContent !== text) byId("link-text").textContent = text;
}

setInterval(() => {
  if (performance.now() - lastEventAt > SILENCE_MS) link("lost");
}, 1000);

// The tiles at the top.

function takeStatus(status) {
  state.status = status;
  gossip.note(status);
  throughput.note(status);
  throughput.show(byId("throughput"));
  const who = byId("who");
  who.replaceChildren(element("b", {}, status.name), ` · cluster ${status.cluster}${status.zone ? ` · zone ${status.zone}` : ""} · ${status.version} · up ${durationText(status.uptime_s)}`);
  document.title = `${status.name} – Skvaller`;
  showTiles(status);
  showProblems(byId("problems"), [...(status.problems ?? []), ...coverageProblems(state.coverage)]);
  if (state.view === "gossip") show();
}

const total = (bySource) => Object.values(bySource).reduce((sum, each) => sum + each, 0);

function showTiles(status) {
  const toRuntime = served.of("runtime", total(status.client_bytes), status.uptime_s);
  const toPeers = served.of("peers", status.peer_bytes, status.uptime_s);
  served.forget();
  const gone = (status.members.suspect ?? 0) + (status.members.down ?? 0);
  const saved = (whose) => (whose ? sizeText(whose.saved_bytes) : "–");
  // The totals count a pull by its manifest. Its layers may still have bypassed the agent.
  const manifests = (whose) => (whose ? `${numberText(whose.saved_pulls)} of ${countText(whose.pulls, "manifest")} from the cluster` : "");
  const { here, cluster, told, nodes } = state.savings ?? {};
  const tiles = [
    ["Nodes alive", numberText(status.members.alive ?? 0), gone ? `${numberText(gone)} suspect or down` : "all healthy"],
    ["Saved on this node", saved(here), status.recent_fallbacks ? `${countText(status.recent_fallbacks, "recent pull")} bypassed` : manifests(here)],
    ["Saved in the cluster", saved(cluster), manifests(cluster) + (told < nodes ? `, on ${countText(told, "node")}` : "")],
    ...(state.coverage?.total ? [coverageTile(state.coverage)] : []),
    ["To the runtime now", `${sizeText(toRuntime)}/s`, `${sizeText(toPeers)}/s to other nodes`],
    ["Downloads now", numberText(status.transfers), `${status.uploads} of ${status.upload_slots} uploads`],
    ["Objects known", numberText(status.index.keys), status.index.owners_behind ? `${status.index.lag_seconds.toFixed(1)} s behind` : "up to date"],
  ];
  const { here: found = 0, pulled = 0 } = status.new_containers ?? {};
  if (found + pulled) tiles.push(["Containers started", numberText(found + pulled), `${numberText(pulled)} waited for an image pull`]);
  byId("savings-note").hidden = !state.coverage?.space.length;
  byId("tiles").replaceChildren(...tiles.map(([name, value, more, kind]) => element("div", { class: kind }, element("dt", {}, name), element("dd", {}, value, " ", element("small", {}, more)))));
}

// Polling, only while the page is visible.

/** Call `poll` repeatedly while the page is visible. It returns the milliseconds until its next call. */
async function keepPolling(poll) {
  const wait = document.hidden ? 1000 : await poll().catch(() => SAVINGS_MS);
  setTimeout(keepPolling, wait, poll);
}

async function pollSavings() {
  state.savings = await ask("savings");
  return state.savings.told < state.savings.nodes ? SAVINGS_MS / 2 : SAVINGS_MS;
}

const listed = { at: -Infinity, unsized: Infinity };

async function pollImages() {
  const learning = listed.unsized && listed.learnt;
  if (state.view !== "images" || performance.now() - listed.at < (learning ? SIZES_MS : IMAGES_MS)) return 100;
  const list = await ask("images");
  const unsized = list.images.filter((image) => image.size === null).length;
  Object.assign(listed, { at: performance.now(), learnt: unsized < listed.unsized, unsized });
  images.take(list);
  show();
  return 100;
}

async function pollRunning() {
  if (state.view !== "images") return 100;
  state.running = state.coverage = await ask("running");
  showRunning(byId("running"), state.running);
  return IMAGES_MS;
}

async function pollCoverage() {
  if (state.view !== "images") state.coverage = await ask("running", { summary: "" });
  return COVERAGE_MS;
}

async function pollPrefetching() {
  if (state.view !== "images" || !state.status) return 100;
  showPrefetching(byId("prefetching"), await ask("prefetch"), state.status.name);
  return PREFETCH_MS;
}

async function pollPushed() {
  if (state.view !== "images") return 100;
  showPushed(byId("pushed"), await ask("pushed"));
  return PREFETCH_MS;
}

// Search.

async function find(what) {
  const found = what ? await ask("find", { what }) : null;
  byId("what").value = what;
  byId("clear").hidden = !what;
  state.holders = found?.digest ? new Set(found.holders.map((holder) => holder.name)) : null;
  map.light(state.holders);
  showZones(byId("zones"), state.members, state.holders);
  byId("explained").replaceChildren();
  showFound(byId("found"), found, find, async (image) => {
    const place = byId("explained");
    place.textContent = "Loading…";
    showExplained(place, await ask("explain", { image }), watch);
    place.scrollIntoView({ block: "nearest" });
  });
}

function showTip(member, tile) {
  const tip = byId("tip");
  tip.hidden = !member;
  if (!member) return;
  tip.textContent = `${member.name} · ${member.state} · ${countText(member.objects, "object")}`;
  const left = Math.min(tile.x + 12, byId("map").clientWidth - tip.offsetWidth);
  tip.style.left = `${Math.max(0, left)}px`;
  tip.style.top = `${tile.y + tile.height + 16}px`;
}

// The nodes that pull one object. The agent queries them only while this is open.

function watch(registry, digest, name) {
  state.watched = { registry, digest, name };
  herdRates = new Rates(OBJECT_S);
  showHerd(byId("herd"), state.watched, null, herdRates, leaveHerd);
  choose("transfers");
  byId("herd").scrollIntoView({ block: "nearest" });
}

function leaveHerd() {
  state.watched = null;
  byId("herd").replaceChildren();
}

async function pollHerd() {
  const watched = state.watched;
  if (watched && state.view === "transfers") {
    const herd = await ask("herd", { registry: watched.registry, digest: watched.digest });
    if (watched === state.watched) showHerd(byId("herd"), watched, herd, herdRates, leaveHerd);
  }
  return HERD_MS;
}

// Views.

function show() {
  if (state.view === "images") images.show(alive());
  if (state.view === "transfers") showTransfers(byId("transfer-tree"), state.transfers, state.status?.name ?? "this node", rates, watch);
  if (state.view === "pulls") showPulls(byId("pull-list"), state.pulls, state.imagePulls, byId("pull-text").value.trim(), byId("pull-peers").checked);
  if (state.view === "gossip" && state.status) gossip.show(byId("charts"), byId("counters"));
  if (state.view === "cluster") map.lay();
}

async function choose(view, focus = false) {
  state.view = view;
  for (const name of VIEWS) {
    const tab = byId(`tab-${name}`);
    tab.setAttribute("aria-selected", String(name === view));
    tab.tabIndex = name === view ? 0 : -1;
    byId(name).hidden = name !== view;
    if (focus && name === view) tab.focus();
  }
  history.replaceState(null, "", `#${view}`);
  show();
  if (view === "settings") showSettings(byId("setting-list"), await ask("settings"));
}

function theme(name) {
  if (name === "system") delete document.documentElement.dataset.theme;
  else document.documentElement.dataset.theme = name;
  byId("theme").textContent = `Theme: ${name}`;
  localStorage.setItem("theme", name);
  map.draw();
}

for (const view of VIEWS) byId(`tab-${view}`).addEventListener("click", () => choose(view));
byId("tabs").addEventListener("keydown", (event) => {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (step) choose(VIEWS[(VIEWS.indexOf(state.view) + step + VIEWS.length) % VIEWS.length], true);
});
document.addEventListener("keydown", (event) => {
  if (event.target.matches("input") || event.ctrlKey || event.metaKey || event.altKey) return;
  if (event.key === "/") {
    event.preventDefault();
    const field = { images: "image-text", pulls: "pull-text" }[state.view] ?? "what";
    if (field === "what") choose("cluster");
    byId(field).focus();
  } else if (VIEWS[event.key - 1]) choose(VIEWS[event.key - 1], true);
});
byId("search").addEventListener("submit", (event) => {
  event.preventDefault();
  find(byId("what").value.trim());
});
byId("image-text").addEventListener("input", () => state.running && showRunning(byId("running"), state.running));
byId("clear").addEventListener("click", () => find(""));
byId("pull-filter").addEventListener("submit", (event) => event.preventDefault());
byId("pull-filter").addEventListener("input", show);
byId("theme").addEventListener("click", () => theme(THEMES[(THEMES.indexOf(localStorage.getItem("theme") ?? "system") + 1) % THEMES.length]));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => map.draw());
byId("legend").append(...["alive", "suspect", "down", "left"].map((name) => element("li", {}, element("span", { class: `mark ${name}` }), name)), element("li", {}, element("span", { class: "mark me" }), "this node"));

theme(THEMES.includes(localStorage.getItem("theme")) ? localStorage.getItem("theme") : "system");
choose(VIEWS.includes(location.hash.slice(1)) ? location.hash.slice(1) : "cluster");
showLatestPulls(byId("latest-pulls"), []);
listen();
for (const poll of [pollHerd, pollSavings, pollImages, pollRunning, pollCoverage, pollPrefetching, pollPushed]) keepPolling(poll);
