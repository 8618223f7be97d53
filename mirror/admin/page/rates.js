// Bytes a second, from how many there were at each look.

/** Rates by name, over the last few seconds: so what comes in bursts has a steady one, and what has ended soon none.
 *  A look asks for all that there is, then calls `forget`. */
export class Rates {
  #seconds;
  #before = new Map();
  #now = new Map();

  constructor(seconds = 4) {
    this.#seconds = seconds;
  }

  /** The rate of what has `bytes` now, `at` in seconds of any clock. */
  of(name, bytes, at = performance.now() / 1000) {
    const looks = [...(this.#before.get(name) ?? []), { bytes, at }];
    const restarted = looks.length > 1 && (bytes < looks.at(-2).bytes || at < looks.at(-2).at);
    const kept = restarted ? looks.slice(-1) : looks.filter((look) => look.at >= at - this.#seconds);
    this.#now.set(name, kept);
    // What began a moment ago counts from then on.
    const first = kept.findLast((look) => look.bytes === kept[0].bytes);
    return at > first.at ? (bytes - first.bytes) / Math.max(0.1, at - first.at) : 0;
  }

  /** What was not looked at since the last time is over. */
  forget() {
    this.#before = this.#now;
    this.#now = new Map();
  }
}
