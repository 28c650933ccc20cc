// Partial steps and totals: those that the range or a sensor's readings cover only in part. The broker finds them.

import { wholeSpan, withMark } from "./format.js";
import { outagesOf } from "./outages.js";
import { shortText } from "./zone.js";

const MOST_NAMED = 5;

// Returns the start of each partial step that has a value, in ms.
export function partialSteps({ points, partial_steps: starts = [] }) {
  const partial = new Set(starts);
  return points.map(({ time }) => time).filter((time) => partial.has(time));
}

function named(items, textOf) {
  const more = items.length - MOST_NAMED;
  return [...items.slice(0, MOST_NAMED).map(textOf), ...(more > 0 ? [`and ${more} more`] : [])].join(", ");
}

// Returns a sentence that lists the partial steps of all series; "" without any.
export function partialStepsNote(series, zone) {
  const starts = [...new Set(series.flatMap(partialSteps))].sort((one, other) => one - other);
  if (!starts.length) return "";
  return `Partial steps, which the range or the readings cover only in part: ${named(starts, (start) => shortText(start, zone))}.`;
}

// Returns why a series' total is partial, or "" if it isn't. A counter's growth bridges an outage, but a sum doesn't.
export function whyPartial(one, stepMs, zone) {
  const { covered, outage_ms: outageMs, mark } = one;
  const reasons = [
    covered && `readings only from ${shortText(covered.from_ms, zone)} to ${shortText(covered.until_ms, zone)}`,
    outageMs && `no readings for ${withMark(wholeSpan(outageMs), mark)}`,
  ].filter(Boolean);
  if (reasons.length) return reasons.join(", ");
  return one.isSum && outagesOf(one, stepMs).includes(true) ? "some steps have no readings" : "";
}

// Returns a sentence that names the series with partial totals; "" without any.
export function partialTotalsNote(series, stepMs, zone) {
  const partial = series.filter((one) => whyPartial(one, stepMs, zone));
  return partial.length ? `Readings cover only a part of the range for ${named(partial, ({ topic, field }) => `${topic} \u00b7 ${field}`)}.` : "";
}
