// Limits the tabs that hold a watch open. A browser has six connections to a server for all its tabs, and calls need some.
//
// The tabs that were used last get the slots. They tell each other on a BroadcastChannel, because the Web Locks API is
// missing at a member without TLS. A crashed tab's claim stays, but only until the other tabs are used again.

export const SLOTS = 4;

/** One tab's claim to a slot, until `signal` aborts. */
export class Slot {
  #id = Math.random();
  #claimedAt = 0;
  #others = new Map(); // ID -> the time of that tab's last claim
  #channel = new BroadcastChannel("kvorum-watches");
  #held = new AbortController();
  #onRegained = () => {};

  constructor(signal) {
    this.#channel.onmessage = ({ data: { id, claimedAt } }) => {
      if (claimedAt) this.#others.set(id, claimedAt);
      else this.#others.delete(id);
      this.#update();
    };
    window.addEventListener("focus", () => this.claim(), { signal });
    document.addEventListener("visibilitychange", () => document.hidden || this.claim(), { signal });
    signal.addEventListener("abort", () => this.#release(), { once: true });
    this.claim();
  }

  /** Aborts when the slot is lost. A regained slot has a new signal. */
  get signal() {
    return this.#held.signal;
  }

  /** Takes a slot, if necessary from the tab that was used longest ago. */
  claim() {
    this.#claimedAt = Math.max(Date.now(), ...[...this.#others.values()].map((at) => at + 1));
    this.#channel.postMessage({ id: this.#id, claimedAt: this.#claimedAt });
    this.#update();
  }

  /** Waits until a lost slot is regained, or the claim has ended. */
  regained() {
    return new Promise((resolve) => (this.#onRegained = resolve));
  }

  #update() {
    const isLater = ([id, at]) => at > this.#claimedAt || (at === this.#claimedAt && id > this.#id);
    if ([...this.#others].filter(isLater).length >= SLOTS) this.#held.abort();
    else if (this.#held.signal.aborted) {
      this.#held = new AbortController();
      this.#onRegained();
    }
  }

  #release() {
    this.#channel.postMessage({ id: this.#id, claimedAt: 0 });
    this.#channel.close();
    this.#held.abort();
    this.#onRegained();
  }
}
