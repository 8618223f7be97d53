// A *feed* is one kind of data from the agent, with what the page knows about it: it is loading, failed, old or current.
// All data is drawn through `present`, so no view shows a missing response as an empty one, or an old one as current.

import { NO_ANSWER, failureText, request } from "./requests.js";
import { element, isPressed, redraw, sentences, timeText } from "./dom.js";
import { CHANNEL, follow } from "./stream.js";

const TIMEOUT_MS = 30000; // `explain` may take 20 s
const LATE_MS = 10000; // a value is old when its next response is overdue by this much
const RETRY_MS = 3000;

/** The state of the event stream: why it has failed, if it has, and the time of its last event. */
export const link = {
  at: 0,
  reported: "",
  /** A browser can end the worker, which then reports nothing. */
  get error() {
    return this.reported || (this.at && Date.now() > this.at + LATE_MS ? NO_ANSWER : "");
  },
};

class Feed {
  value = undefined;

  get state() {
    if (this.value === undefined) return this.error ? "failed" : "loading";
    return this.error || this.isLate ? "old" : "current";
  }
}

/** A view that the event stream sends when it changes, so it is current for as long as the stream works. */
class Streamed extends Feed {
  get error() {
    return link.error;
  }

  get at() {
    return link.at;
  }
}

/** Return a feed for each of these events. `changed` is called after each message, with the event's name. */
export function subscribe(names, changed) {
  const feeds = Object.fromEntries(names.map((name) => [name, new Streamed()]));
  const receive = ({ name, value, at, error }) => {
    if (name === "link") link.reported = error;
    else if (name in feeds) feeds[name].value = value;
    link.at = Math.max(link.at, at ?? 0);
    changed(name);
  };
  if (!globalThis.SharedWorker) {
    follow(receive);
    return feeds;
  }
  const worker = new SharedWorker("stream.js", { type: "module" });
  worker.onerror = () => follow(receive);
  for (const source of [worker.port, new BroadcastChannel(CHANNEL)]) source.onmessage = ({ data }) => receive(data);
  return feeds;
}

/** A route that is requested again and again while it is on screen. `intervalMs` is called with the latest value. */
export class Polled extends Feed {
  at = 0;
  query;
  #route;
  #intervalMs;
  #changed;
  #error = "";
  #dueAt = 0;
  #lateAt = Infinity;
  #request = null;

  /** With null as `query`, nothing is requested until `ask` is called. */
  constructor(route, query, intervalMs, changed) {
    super();
    this.#route = route;
    this.query = query;
    this.#intervalMs = intervalMs;
    this.#changed = changed;
  }

  /** A lost stream makes earlier responses old, long before the next request times out. Its events are 1 s apart. */
  get error() {
    return this.#error || (this.at <= link.at + 1000 ? link.error : "");
  }

  get isLate() {
    return Date.now() > this.#lateAt;
  }

  /** Forget the value, and start over with another query. */
  ask(query) {
    this.#request?.abort();
    this.#request = null;
    this.query = query;
    this.value = undefined;
    this.#error = "";
    this.refresh();
  }

  /** Make the next request due within `delayMs`. */
  refresh(delayMs = 0) {
    this.#dueAt = Math.min(this.#dueAt, Date.now() + delayMs);
  }

  take(value) {
    this.value = value;
    this.at = Date.now();
    this.#error = "";
    this.#lateAt = this.at + this.#intervalMs(value) + LATE_MS;
    this.#dueAt = this.at + this.#intervalMs(value);
  }

  /** Send the request if it is due. */
  async poll() {
    if (!this.query || this.#request || Date.now() < this.#dueAt) return;
    const own = new AbortController();
    const timer = setTimeout(() => own.abort(), TIMEOUT_MS);
    this.#request = own;
    this.#dueAt = Infinity;
    const result = await request(this.#route, this.query, own.signal)
      .then(async (response) => ({ value: await response.json() }))
      .catch((error) => ({ error: failureText(error) }));
    clearTimeout(timer);
    if (this.#request !== own) return;
    this.#request = null;
    const refreshAt = this.#dueAt; // the response may be from before the change that asked for a refresh
    if (result.error) {
      this.#error = result.error;
      this.#dueAt = Date.now() + RETRY_MS;
    } else {
      this.take(result.value);
    }
    this.#dueAt = Math.min(this.#dueAt, refreshAt);
    this.#changed(this);
  }
}

const notes = new WeakMap();
const drawn = new WeakMap();

/** Show a feed in `place`, below a note if it is not current. `subject` names the data in that note.
 *  `draw` is called with `place` and the value, and again only when that or one of `inputs` changes. */
export function present(place, feed, subject, draw, ...inputs) {
  if (!notes.has(place)) notes.set(place, place.insertAdjacentElement("beforebegin", element("div", { id: `${place.id}-state` })));
  redraw(notes.get(place), ...note(feed, subject));
  place.dataset.state = feed?.state ?? "";
  const now = [feed?.value, ...inputs];
  if (isPressed(place) || drawn.get(place)?.every((each, index) => each === now[index])) return;
  drawn.set(place, now);
  if (now[0] === undefined) place.replaceChildren();
  else draw(place, feed.value);
}

function note(feed, subject) {
  if (!feed || feed.state === "current") return [];
  const text = {
    loading: `Loading ${subject}…`,
    failed: `Could not load ${subject}.`,
    old: `Showing ${subject} as of ${timeText(feed.at / 1000)}.`,
  }[feed.state];
  const reason = feed.error === link.error ? "" : feed.error; // the notice at the top has that one
  return [element("p", { class: `state ${feed.state}` }, text, " ", ...sentences(reason))];
}
