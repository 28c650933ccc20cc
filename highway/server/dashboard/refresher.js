// Loads something again and again, one request at a time, without keeping the broker busy.

const LEAST_MS = 2000;
const PAUSE = 20; // before the next request, as a multiple of the time that the last one took

export class Refresher {
  // `load` gets an AbortSignal, and handles its own errors. It runs again after `idleMs()`, or never if that is null.
  constructor(load, idleMs) {
    this.load = load;
    this.idleMs = idleMs;
    this.allowedAt = 0;
  }

  async now() {
    this.stop();
    this.reading = new AbortController();
    const { signal } = this.reading;
    const began = Date.now();
    await this.load(signal);
    if (signal.aborted) return;
    this.reading = null;
    this.allowedAt = Date.now() + Math.max(LEAST_MS, PAUSE * (Date.now() - began));
    this.wait(this.isStale ? 0 : this.idleMs());
  }

  // There is news: load as soon as the pause allows it.
  soon() {
    this.isStale = true;
    if (!this.reading) this.wait(0);
  }

  wait(ms) {
    clearTimeout(this.timer);
    if (ms !== null) this.timer = setTimeout(() => this.now(), Math.max(ms, this.allowedAt - Date.now()));
  }

  stop() {
    clearTimeout(this.timer);
    this.reading?.abort();
    this.reading = null;
    this.isStale = false;
  }
}
