// Polls the broker, one request at a time, and backs off when responses are slow. A hidden tab loads nothing, which
// leaves the browser's connections to the visible ones.

import { PATIENCE_MS, connection, isDisconnected, noteWaiting } from "./freshness.js";

const PAUSE_FACTOR = 20; // The pause is this multiple of a load's duration, which leaves the broker 95% of its time.
const MAX_TIMEOUT_FACTOR = 4;

// Values and states must be current: the longest pause and the timeout add up to less than 30 s.
const VALUES = { minPauseMs: 2000, maxPauseMs: 10_000, timeoutMs: PATIENCE_MS, mustBeCurrent: true };
// The topic tree's first load waits for the logs and opens level after level, so its duration says little about the next.
export const TREE = { ...VALUES, maxPauseMs: 3000 };
// Charts have no maximum pause: a query that takes a minute is repeated after twenty minutes.
export const CHART = { minPauseMs: 2000, maxPauseMs: Infinity, timeoutMs: 150_000, mustBeCurrent: false };
// A part of a page that may cost much at a large site, and doesn't decide whether the page is current.
export const BACKGROUND = { minPauseMs: 2000, maxPauseMs: 30_000, timeoutMs: PATIENCE_MS, mustBeCurrent: false };
// For cheap loads that use `getPromptly`, and report its timeout themselves.
export const LIVE = { minPauseMs: 0, maxPauseMs: 0, timeoutMs: 10 * PATIENCE_MS, mustBeCurrent: false };

export class Refresher {
  // `load` gets an AbortSignal, and handles its own errors. It runs again after `idleMs()`, or never if that is null.
  constructor(load, idleMs, pace = VALUES) {
    this.load = load;
    this.idleMs = idleMs;
    this.pace = pace;
    this.allowedAt = 0;
    this.lastDurationMs = Infinity;
    // A request from before the connection was restored may never be answered.
    this.onRestored = () => (this.reading ? this.run() : this.soon());
    this.onVisibilityChange = () => this.reading && this.run();
  }

  // Loads at once, because the page shows something else now. Earlier durations no longer apply.
  now() {
    this.lastDurationMs = Infinity;
    return this.run();
  }

  // There is news: load as soon as the pause allows it.
  soon() {
    this.isStale = true;
    if (!this.reading) this.wait(0);
  }

  stop() {
    this.cancel();
    noteWaiting(this, false);
    connection.removeEventListener("restored", this.onRestored);
    document.removeEventListener("visibilitychange", this.onVisibilityChange);
  }

  async run(timeoutMs = this.pace.timeoutMs) {
    this.cancel();
    this.reading = new AbortController();
    const { signal } = this.reading;
    connection.addEventListener("restored", this.onRestored);
    document.addEventListener("visibilitychange", this.onVisibilityChange);
    noteWaiting(this, this.pace.mustBeCurrent);
    if (document.hidden) return; // The load counts as unanswered, and `onVisibilityChange` repeats it.
    // The connection may be dead or only slow, so the next attempt gets more time.
    this.timer = setTimeout(() => this.run(Math.min(2 * timeoutMs, MAX_TIMEOUT_FACTOR * this.pace.timeoutMs)), timeoutMs);
    const began = performance.now();
    await this.load(signal);
    if (signal.aborted) return;
    this.reading = null;
    noteWaiting(this, false);
    this.pauseAfter(isDisconnected() ? 0 : performance.now() - began);
    this.wait(this.isStale ? 0 : this.idleMs());
  }

  // The quicker of the last two loads sets the pause, because a single slow answer is usually the network's fault.
  pauseAfter(durationMs) {
    const pauseMs = Math.min(this.pace.maxPauseMs, PAUSE_FACTOR * Math.min(durationMs, this.lastDurationMs));
    this.allowedAt = performance.now() + Math.max(this.pace.minPauseMs, pauseMs);
    this.lastDurationMs = durationMs;
  }

  wait(ms) {
    clearTimeout(this.timer);
    if (ms !== null) this.timer = setTimeout(() => this.run(), Math.max(ms, this.allowedAt - performance.now()));
  }

  cancel() {
    clearTimeout(this.timer);
    this.reading?.abort();
    this.reading = null;
    this.isStale = false;
  }
}
