// The entry point of the live page. It subscribes to the agent's events and polls its local API, and contacts no other host.

import { Throughput, showLatestPulls } from "./activity.js";
import { byId, countText, durationText, element, redraw, sentences, timeText } from "./dom.js";
import { Polled, link, present, subscribe } from "./feeds.js";
import { foundImage, showExplained, showFound } from "./found.js";
import { Gossip } from "./gossip.js";
import { ImageList } from "./images.js";
import { ClusterMap, stateOf, stateText } from "./map.js";
import { showHerd, showHerdTitle, showMember, showPulls, showSettings, showTransfers, showZones } from "./panels.js";
import { showPrefetching } from "./jobs.js";
import { showNodeProblems, showProblems } from "./problems.js";
import { showPushed } from "./pushed.js";
import { Rates } from "./rates.js";
import { coverageProblems, showCoverNotes, showRunning } from "./running.js";
import { showTiles } from "./tiles.js";

const VIEWS = ["cluster", "images", "transfers", "pulls", "gossip", "settings"];
const PLACES = { nodes: ["cluster", "node-problems"], cover: ["images", "running"] }; // a link's view and element
const THEMES = ["system", "light", "dark"];
const TICK_MS = 250;
const HERD_MS = 1500; // how often the nodes that pull the selected object are polled
const FAST_MS = 2000;
const SAVINGS_MS = 5000;
const IMAGES_MS = 10000;
const COVERAGE_MS = 15000;
const SIZES_MS = 1000; // the faster interval while image sizes are still arriving
const TYPING_MS = 300; // how long after a key the filter is sent to the agent
const GOSSIP_MS = 3000; // the time after which the outage check knows of a problem that the status has
const OBJECT_S = 8; // the window for rates: a slow client's progress stalls for seconds while the socket buffer is full

const gossip = new Gossip();
const throughput = new Throughput();
const rates = new Rates(OBJECT_S);
const served = new Rates();
const state = { view: "cluster", rates: { runtime: 0, peers: 0 }, health: "", holders: "", isNewSearch: false, unsized: Infinity, watched: null, target: null };
const map = new ClusterMap(byId("map"), draw, showTip, openMember);
const images = new ImageList((name) => {
  choose("cluster");
  find(name);
});

// The feeds.

const { status, members, transfers, pulls, "image-pulls": imagePulls } = subscribe(["status", "members", "transfers", "pulls", "image-pulls"], (name) => {
  if (name === "status") noteStatus(status.value);
  draw();
});
const savings = new Polled("savings", {}, ({ told, nodes }) => (told < nodes ? SAVINGS_MS / 2 : SAVINGS_MS), draw);
const isSettling = (report) => report.joining || report.unchecked;
const cover = new Polled("running", { summary: "" }, (report) => (isSettling(report) ? SAVINGS_MS : COVERAGE_MS), draw);
const running = new Polled("running", {}, (report) => (isSettling(report) ? FAST_MS : IMAGES_MS), () => {
  if (running.state === "current") cover.take(running.value); // so that the tile agrees with the table
  draw();
});
const tags = new Polled("images", {}, () => IMAGES_MS, () => {
  const unsized = tags.value?.images.filter((image) => image.size === null).length ?? Infinity;
  if (unsized && unsized < state.unsized) tags.refresh(SIZES_MS);
  state.unsized = unsized;
  draw();
});
const prefetching = new Polled("prefetch", {}, () => FAST_MS, draw);
const pushed = new Polled("pushed", {}, () => FAST_MS, draw);
const settings = new Polled("settings", {}, () => IMAGES_MS, draw);
const herd = new Polled("herd", null, () => HERD_MS, draw);
// An explanation may cost requests to the registry, so it is repeated only when the holders change.
const explained = new Polled("explain", null, () => Infinity, draw);
const found = new Polled("find", null, () => FAST_MS, () => {
  if (explained.query && found.value && explained.query.image !== foundImage(found.value)) explain(); // the tag has moved
  const holders = JSON.stringify(found.value?.holders);
  if (holders !== state.holders) explained.refresh();
  state.holders = holders;
  draw();
  if (state.isNewSearch) byId("result").scrollIntoView({ block: "nearest" });
  state.isNewSearch = false;
});
const POLLED = { cluster: [found, explained], images: [running, tags, prefetching, pushed], transfers: [herd], settings: [settings] };

function poll() {
  if (document.hidden) return;
  for (const feed of [savings, cover, ...(POLLED[state.view] ?? [])]) feed.poll();
}

function noteStatus(now) {
  gossip.note(now);
  throughput.note(now);
  const toRuntime = Object.values(now.client_bytes).reduce((sum, each) => sum + each, 0);
  state.rates = { runtime: served.of("runtime", toRuntime, now.uptime_s), peers: served.of("peers", now.peer_bytes, now.uptime_s) };
  served.forget();
  const health = JSON.stringify([now.members, now.node_problems, now.problems.map((each) => each.check)]);
  if (state.health && health !== state.health) for (const feed of [cover, running, tags]) feed.refresh(GOSSIP_MS);
  state.health = health;
}

// Drawing. `draw` runs after every change and tick, and `present` skips the parts whose data is the same.

function draw() {
  if (document.hidden) return;
  drawHeader();
  showProblems(byId("problems"), [...(status.value?.problems ?? []), ...coverageProblems(cover.value)]);
  byId("problems").dataset.state = status.state;
  showTiles(byId("tiles"), { status, savings, cover }, state.rates);
  // The tiles say that they are loading or old, but have no space for an error.
  const hasOwnError = (feed) => feed.error && feed.error !== link.error;
  present(byId("savings"), hasOwnError(savings) ? savings : null, "the savings", () => {});
  present(byId("cover-notes"), hasOwnError(cover) || cover.state === "current" ? cover : null, "the outage check", showCoverNotes);
  const moving = transfers.state === "current" ? transfers.value.answers.length + transfers.value.fetching.length : 0;
  redraw(byId("transfers-count"), String(moving || ""));
  DRAW[state.view]();
  revealTarget();
}

/** Bring a link's target into view and give it the focus, once its data is there. Until then it has no height. */
function revealTarget() {
  const place = state.target;
  if (!place || place.dataset.state === "loading") return;
  state.target = null;
  place.focus({ preventScroll: true });
  place.scrollIntoView({ block: place.offsetHeight > innerHeight / 2 ? "start" : "nearest" });
}

function drawHeader() {
  const now = status.value;
  if (now) {
    const uptime = link.error ? "" : ` · up ${durationText(now.uptime_s)}`;
    redraw(byId("who"), element("b", {}, now.name), ` · cluster ${now.cluster}${now.zone ? ` · zone ${now.zone}` : ""} · ${now.version}${uptime}`);
    document.title = `${now.name}${link.error ? " (not live)" : ""} – Skvaller`;
  }
  const [how, text] = { loading: ["", "connecting"], current: ["live", "live"] }[status.state] ?? ["lost", "not live"];
  byId("link").dataset.link = how;
  redraw(byId("link-text"), text);
  byId("notice").hidden = !link.error;
  const age = now ? ` The figures are from ${timeText(link.at / 1000)}.` : "";
  redraw(byId("notice"), ...(link.error ? [element("b", {}, ...sentences(link.error)), `${age} The page keeps trying.`] : []));
}

const me = () => status.value?.name ?? "this node";

const DRAW = {
  cluster() {
    const result = found.value;
    present(byId("found"), found.query && found, "the result", (place) => showFound(place, result, members.value ?? [], find, explain), members.value);
    present(byId("explained"), explained.query && explained, "the objects", (place, value) => showExplained(place, value, explained.at / 1000, watch));
    // While several images match, no node is singled out.
    const holders = result && (result.digest || !result.images.length) ? new Set(result.holders.map((holder) => holder.name)) : null;
    present(byId("zones"), members, "the nodes", (place, value) => {
      map.show(value, holders, members.state === "old");
      showZones(place, value, holders);
    }, result, members.state);
    byId("node-detail").dataset.state = members.state;
    showMember(byId("node-detail"), members.value?.find((member) => member.name === map.selected));
    byId("node-problems").dataset.state = status.state;
    showNodeProblems(byId("node-problems"), status.value?.node_problems ?? []);
    present(byId("latest-pulls"), imagePulls, "the latest pulls", showLatestPulls);
    present(byId("throughput"), status, "the throughput", (place) => throughput.show(place));
  },
  images() {
    const filter = byId("image-text").value;
    const alive = status.value?.members.alive ?? 0;
    present(byId("running"), running, "the running images", (place, value) => showRunning(place, value, filter), filter);
    present(byId("prefetching"), prefetching, "the prefetch jobs", (place, value) => showPrefetching(place, value, me(), filter), filter, me());
    present(byId("pushed"), pushed, "the pushed images", (place, value) => showPushed(place, value, filter, tags.value), filter, tags.value);
    present(byId("image-list"), tags, "the tags", (_, value) => images.show(value, alive, filter), filter, alive);
  },
  transfers() {
    const { watched } = state;
    byId("herd").hidden = !watched;
    present(byId("herd-nodes"), watched && herd, "the nodes", (place, value) => showHerd(place, value, watched.rates));
    present(byId("transfer-tree"), transfers, "the transfers", (place, value) => showTransfers(place, value, me(), rates, watch), status.value);
  },
  pulls() {
    const filter = byId("pull-text").value;
    const withPeers = byId("pull-peers").checked;
    present(byId("pull-list"), pulls, "the recent pulls", (place, value) => showPulls(place, value, imagePulls.value ?? [], filter, withPeers), imagePulls.value, filter, withPeers);
  },
  gossip() {
    present(byId("charts"), status, "the gossip traffic", (place) => gossip.show(place, byId("counters")));
    byId("counters").dataset.state = status.state;
  },
  settings() {
    present(byId("setting-list"), settings, "the settings", showSettings);
  },
};

function showTip(member, tile) {
  const tip = byId("tip");
  tip.hidden = !member;
  if (!member) return;
  tip.textContent = `${member.name} · ${members.state === "old" ? "was " : ""}${stateOf(member)} · ${countText(member.objects, "object")}`;
  const left = Math.min(tile.x + 12, byId("map").clientWidth - tip.offsetWidth);
  tip.style.left = `${Math.max(0, left)}px`;
  tip.style.top = `${tile.y + tile.height + 16}px`;
}

// The user's actions. One that removes the focused control moves the focus to where the user goes on.

function update() {
  poll();
  draw();
}

function find(what) {
  byId("what").value = what;
  byId("what").focus();
  byId("clear").hidden = !what;
  found.ask(what ? { what } : null);
  explained.ask(null);
  state.isNewSearch = true;
  saveAddress();
  update();
}

function explain() {
  const image = foundImage(found.value);
  explained.ask(image && { image });
  update();
}

/** Beside the map the details are in view already, and the focus stays there for the arrow keys. */
function openMember() {
  const details = byId("node-detail").getBoundingClientRect();
  const isBelowMap = details.top >= byId("map").getBoundingClientRect().bottom;
  if (isBelowMap || details.top < 0 || details.bottom > innerHeight) state.target = byId("node-detail");
  draw();
}

/** Only the agent knows which nodes have a tag. The list that is on screen stays until it answers. */
function filterImages() {
  tags.query = { on: byId("image-text").value };
  tags.refresh(TYPING_MS);
}

/** Show the nodes that pull one object. The agent queries them only while this is open. */
function watch(registry, digest, name) {
  state.watched = { rates: new Rates(OBJECT_S) };
  herd.ask({ registry, digest });
  showHerdTitle(byId("herd-title"), name, digest, leaveHerd);
  choose("transfers");
  byId("herd-title").querySelector("button").focus();
}

function leaveHerd() {
  state.watched = null;
  herd.ask(null);
  choose("transfers", true);
}

function choose(view, focus = false) {
  state.view = view;
  for (const name of VIEWS) {
    const tab = byId(`tab-${name}`);
    tab.setAttribute("aria-selected", String(name === view));
    tab.tabIndex = name === view ? 0 : -1;
    byId(`view-${name}`).hidden = name !== view;
    if (focus && name === view) tab.focus();
  }
  state.target = null;
  saveAddress();
  update();
}

/** The address has the view and the search, so that both survive a reload. */
function saveAddress() {
  const search = found.query ? `?${new URLSearchParams({ find: found.query.what })}` : "";
  history.replaceState(null, "", `#${state.view}${search}`);
}

/** No element has a view's name as its ID, because the browser would scroll to it, and the first Tab would start there. */
function followAddress() {
  const [name, search] = location.hash.slice(1).split("?");
  const what = new URLSearchParams(search).get("find");
  const [view, id] = Object.hasOwn(PLACES, name) ? PLACES[name] : [name];
  if (what && what !== found.query?.what) find(what);
  choose(VIEWS.includes(view) ? view : state.view);
  state.target = id ? byId(id) : null;
  draw();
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
for (const form of document.forms) form.addEventListener("submit", (event) => event.preventDefault());
byId("search").addEventListener("submit", () => find(byId("what").value.trim()));
byId("clear").addEventListener("click", () => find(""));
for (const form of ["image-filter", "pull-filter"]) byId(form).addEventListener("input", draw);
byId("image-filter").addEventListener("input", filterImages);
byId("theme").addEventListener("click", () => theme(THEMES[(THEMES.indexOf(localStorage.getItem("theme") ?? "system") + 1) % THEMES.length]));
matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => map.draw());
addEventListener("hashchange", followAddress);
byId("legend").append(...["alive", "suspect", "down", "left"].map((name) => element("li", {}, element("span", { class: `mark ${name}` }), stateText(name))), element("li", {}, element("span", { class: "mark off" }), "switched off or without runtime"), element("li", {}, element("span", { class: "mark me" }), "this node"));

theme(THEMES.includes(localStorage.getItem("theme")) ? localStorage.getItem("theme") : "system");
filterImages(); // a browser may restore the field after a reload
followAddress();
document.addEventListener("visibilitychange", update);
setInterval(update, TICK_MS);
