// What time it is. The broker dates all data, and a wall display's own clock may be far off, so every age and every
// range up to now uses `nowMs`. No other file reads the browser's clock.

let aheadMs = 0; // how far the broker's clock is ahead of the browser's

// The browser's own time: for how long the page has waited, and for the day that its viewer calls "today". Unlike
// `performance.now`, it keeps counting while the computer sleeps.
export const browserMs = () => Date.now();

export const toBrokerMs = (timeMs) => timeMs + aheadMs;

// The broker's time. It keeps counting without a connection.
export const nowMs = () => toBrokerMs(browserMs());

// Corrects the clock by a response that has just arrived. `askedMs` is the `browserMs` of its request.
export function noteBrokerTime(response, askedMs) {
  const brokerMs = Number(response.headers.get("Highway-Time-Ms"));
  if (!brokerMs) return; // a proxy's own answer
  // The broker read its clock at some moment between the request and now. Correct only what that rules out, so that a
  // slow answer doesn't move a clock that is right.
  const leastMs = brokerMs - browserMs();
  const mostMs = brokerMs - askedMs;
  aheadMs = Math.max(leastMs, Math.min(aheadMs, mostMs));
}
