// How long a browser tab may wait for trends.
//
// A trend can make the broker read a day of a large log, and a list that is sorted by age has new rows at every refresh.
// The browser can't see the broker's CPU time, but the wait for an answer includes it. A slow broker is thus asked less.

const SHARE = 0.05; // of the time that passes
const MOST_MS = 15_000; // enough for the first screen, even on a small board
const ON_REQUEST_MS = 1000;

export class WaitingBudget {
  // `clock` returns monotonic milliseconds.
  constructor(clock = () => performance.now()) {
    this.clock = clock;
    this.creditMs = MOST_MS;
    this.earnedUntil = clock();
  }

  // Whether another request may start. Its duration isn't known yet, so the credit can become negative.
  hasCredit() {
    this.earn();
    return this.creditMs > 0;
  }

  // Runs `request`, and charges its duration even if it fails.
  async spend(request) {
    const began = this.clock();
    try {
      return await request();
    } finally {
      this.earn();
      this.creditMs -= this.clock() - began;
    }
  }

  // A person has asked for other rows, and shouldn't wait until earlier requests are paid off.
  topUp() {
    this.earn();
    this.creditMs = Math.max(this.creditMs, ON_REQUEST_MS);
  }

  earn() {
    const now = this.clock();
    this.creditMs = Math.min(MOST_MS, this.creditMs + SHARE * (now - this.earnedUntil));
    this.earnedUntil = now;
  }
}
