// Partial steps and totals: those that the range or a sensor's readings cover only in part. The broker finds them.

import { number } from "./format.js";
import { outagesOf } from "./outages.js";
import { shortText } from "./zone.js";

const MOST_NAMED = 5;

// Returns the start of each partial step that has a value, in ms.
export function partialSteps({ points, partial_steps: starts = [] }) {
  return starts.filter((start) => points.some(({ time }) => time === start));
}

function named(texts) {
  const more = texts.length - MOST_NAMED;
  return [...texts.slice(0, MOST_NAMED), ...(more > 0 ? [`and ${number(more)} more`] : [])].join(", ");
}

// Returns a sentence that lists the partial steps of all series; "" without any.
export function partialStepsNote(series, zone) {
  const starts = [...new Set(series.flatMap(partialSteps))].sort((one, other) => one - other);
  if (!starts.length) return "";
  return `Partial steps, which the range or the readings cover only in part: ${named(starts.map((start) => shortText(start, zone)))}.`;
}

// Returns why a series' total is partial, or "" if it isn't. A counter's growth bridges an outage, but a sum doesn't.
export function whyPartial(one, stepMs, zone) {
  if (one.covered) return `readings only from ${shortText(one.covered.from_ms, zone)} to ${shortText(one.covered.until_ms, zone)}`;
  return one.isSum && outagesOf(one, stepMs).includes(true) ? "some steps have no readings" : "";
}

// Returns a sentence that names the series with partial totals; "" without any.
export function partialTotalsNote(series, stepMs, zone) {
  const partial = series.filter((one) => whyPartial(one, stepMs, zone));
  return partial.length ? `Readings cover only a part of the range for ${named(partial.map(({ topic, field }) => `${topic} \u00b7 ${field}`))}.` : "";
}
