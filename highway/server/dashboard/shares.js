// For how long a text or boolean field had each state. Downsampled states can't tell that, so the broker is asked.

import { stateName, withMark } from "./format.js";
import { askHours, knownRange } from "./held.js";
import { isThinned, outagesOf } from "./outages.js";
import { inHours } from "./unknown.js";
import { shortText } from "./zone.js";

const MOST_NAMED = 6; // states in a tooltip or a note; the rest are added up

const needsShares = (one) => one.isState && isThinned(one) && one.points.some(({ value }) => value !== (one.held ?? one.points[0].value));

// Without `only_changes`, the broker counts a state until the next reading, but the chart leaves an outage blank.
// Returns {fromMs, untilMs, text} of each outage, with the state before it.
function blanksOf(one) {
  if (one.only_changes) return [];
  const blankBefore = (at) => ({ fromMs: one.points[at - 1].time, untilMs: one.points[at].time, text: one.points[at - 1].value });
  return outagesOf(one).flatMap((isOutage, at) => (isOutage ? [blankBefore(at)] : []));
}

async function loadShares(one, answer, ask, stepCount) {
  const [firstMs, lastMs] = knownRange(one, answer);
  const { step_ms: stepMs, series: [{ shares, unknown }] } = await askHours(one, [firstMs, lastMs], ask, stepCount, { shares: true });
  const unknownMs = new Map(unknown.map(({ time, ms }) => [time, ms]));
  const blanks = blanksOf(one);
  const spans = shares.map(({ time, text, ms }) => {
    const [fromMs, untilMs] = [Math.max(time, firstMs), Math.min(time + stepMs, lastMs)];
    const overlap = (blank) => (blank.text === text ? Math.max(0, Math.min(untilMs, blank.untilMs) - Math.max(fromMs, blank.fromMs)) : 0);
    const blankMs = blanks.reduce((sum, blank) => sum + overlap(blank), 0);
    const countedBlankMs = Math.max(0, blankMs - unknownMs.get(time)); // `silent_after` has ended the state already
    return { fromMs, untilMs, text, ms: ms - countedBlankMs };
  });
  return spans.filter(({ ms }) => ms > 0);
}

// Returns the series of an answer. A downsampled series of states gets `shares`: {fromMs, untilMs, text, ms} for each
// state in each of about `stepCount` steps. If that fails, it gets `lacksShares`.
export function withShares(answer, ask, stepCount) {
  return Promise.all(answer.series.map(async (one) => {
    if (!needsShares(one)) return one;
    try {
      return { ...one, shares: await loadShares(one, answer, ask, stepCount) };
    } catch {
      return { ...one, lacksShares: true };
    }
  }));
}

// Returns [text, ms] of each state, the longest first.
function totalsOf(shares) {
  const totals = new Map();
  for (const { text, ms } of shares) totals.set(text, (totals.get(text) ?? 0) + ms);
  const sorted = [...totals].sort((one, other) => other[1] - one[1]);
  const othersMs = sorted.slice(MOST_NAMED).reduce((sum, [, ms]) => sum + ms, 0);
  return othersMs ? [...sorted.slice(0, MOST_NAMED), ["others", othersMs]] : sorted;
}

// A state that occurred is never 0%, and so no other state is 100%.
function percent(share) {
  if (share < 0.001) return "< 0.1%";
  return share > 0.999 && share < 1 ? "> 99.9%" : `${+(100 * share).toFixed(1)}%`;
}

function durationText(ms) {
  const hours = inHours(ms);
  return hours >= 0.1 ? `${hours.toLocaleString("en-US", { maximumFractionDigits: 1 })} h` : `${Math.ceil(ms / 1000)} s`;
}

// Such as ["closed 714 h (99.2%)", "open 6 h (0.8%)"]. The percentages are of the known time.
function sharesTexts(shares, mark) {
  const totals = totalsOf(shares);
  const knownMs = totals.reduce((sum, [, ms]) => sum + ms, 0);
  return totals.map(([text, ms]) => `${stateName(text)} ${withMark(`${durationText(ms)} (${percent(ms / knownMs)})`, mark)}`);
}

// Returns the tooltip for the step at a time, with a line for each state; "" if nothing is known of that step.
export function sharesTip(shares, atMs, zone, mark) {
  const within = shares.filter(({ fromMs, untilMs }) => fromMs <= atMs && atMs < untilMs);
  if (!within.length) return "";
  return [`${shortText(within[0].fromMs, zone)} to ${shortText(within[0].untilMs, zone)}`, ...sharesTexts(within, mark)].join("\n");
}

// Returns a sentence for a downsampled series whose line or lanes don't show how long each value held; otherwise "".
export function sharesNote(one) {
  const { label, shares, mark } = one;
  if (shares) return `${label}: ${sharesTexts(shares, mark).join(", ")}. Where changes are too close to draw, a lane is filled to its state's share of the time.`;
  const advice = 'Zoom in, or set "Of each step" to hours.';
  if (one.lacksShares) return `${label}: the states' shares of the time could not be loaded, so short states look too long. ${advice}`;
  const hidesDurations = one.only_changes && !one.isState && isThinned(one);
  return hidesDurations ? `${label}: the changes are too many to draw, so the line shows their range, but not how long each value held. ${advice}` : "";
}
