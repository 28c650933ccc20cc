// Decides whether the page is current, and shows a banner on every page while it isn't.

import { browserMs, toBrokerMs } from "./clock.js";
import { put } from "./dom.js";
import { ago, toSecond } from "./format.js";

// The page counts as outdated after waiting this long for the broker.
export const PATIENCE_MS = 15_000;

const banner = document.getElementById("outdated");
const reason = document.getElementById("outdated-reason");
const age = document.getElementById("outdated-age");
const waitingSince = new Map(); // Refresher -> time of its first request that is still unanswered
let lastStateMs = null;
let isLost = false;

// Dispatches "restored" when the broker's state arrives again after a lost connection.
export const connection = new EventTarget();

export const isDisconnected = () => isLost;

export function noteState() {
  lastStateMs = browserMs();
  if (!isLost) return;
  isLost = false;
  connection.dispatchEvent(new Event("restored"));
  showFreshness();
}

export function noteDisconnected() {
  isLost = true;
  showFreshness();
}

// A page without any data of the broker can't be outdated.
export function forgetState() {
  lastStateMs = null;
  isLost = false;
  showFreshness();
}

// Values have their own requests, which can hang while the broker's state still arrives.
export function noteWaiting(refresher, isWaiting) {
  if (!isWaiting) waitingSince.delete(refresher);
  else if (!waitingSince.has(refresher)) waitingSince.set(refresher, browserMs());
}

export function showFreshness() {
  const sinceMs = Math.min(lastStateMs ?? Infinity, ...waitingSince.values());
  const isOutdated = isLost || browserMs() - sinceMs > PATIENCE_MS;
  banner.hidden = !isOutdated;
  document.body.classList.toggle("outdated", isOutdated);
  if (!isOutdated) return;
  put(reason, `This page is not up to date: ${isLost ? "no connection to the broker" : "the broker's answer is overdue"}.`);
  const missedSinceMs = toBrokerMs(sinceMs);
  put(age, lastStateMs === null ? "" : `Alarms since ${toSecond(missedSinceMs)} (${ago(missedSinceMs)}) may be missing.`);
}
