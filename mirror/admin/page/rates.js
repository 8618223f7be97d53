// Computes rates in bytes per second from samples of byte counters.

/** Named rates, averaged over the last few seconds. That smooths bursts, and a stopped transfer soon shows zero.
 *  Each redraw calls `of` for every counter, and then `forget`. */
export class Rates {
  #seconds;
  #before = new Map();
  #now = new Map();

  constructor(seconds = 4) {
    this.#seconds = seconds;
  }

  /** Record that a counter is at `bytes` and return its rate. `at` is in seconds, on any clock. */
  of(name, bytes, at = performance.now() / 1000) {
    const samples = [...(this.#before.get(name) ?? []), { bytes, at }];
    const restarted = samples.length > 1 && (bytes < samples.at(-2).bytes || at < samples.at(-2).at);
    const kept = restarted ? samples.slice(-1) : samples.filter((sample) => sample.at >= at - this.#seconds);
    this.#now.set(name, kept);
    // A transfer that has just begun is measured from its start.
    const first = kept.findLast((sample) => sample.bytes === kept[0].bytes);
    return at > first.at ? (bytes - first.bytes) / Math.max(0.1, at - first.at) : 0;
  }

  /** Drop the counters that were not sampled since the last call. */
  forget() {
    this.#before = this.#now;
    this.#now = new Map();
  }
}
