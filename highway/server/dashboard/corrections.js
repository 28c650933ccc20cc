// The periods in which a series is corrected or marked bad. The broker lists them as `corrections`.

import { shortText } from "./zone.js";

const LISTED = 3; // a note names this many periods of a series

const kindOf = ({ bad }) => (bad ? "marked bad" : "corrected");

export const badPeriods = ({ corrections = [] }) => corrections.filter(({ bad }) => bad).map((one) => ({ fromMs: one.from_ms, untilMs: one.until_ms }));

// Whether a line between two times would cross a period that is marked bad.
export const crossesBad = (one, firstMs, lastMs) => badPeriods(one).some(({ fromMs, untilMs }) => firstMs < untilMs && fromMs < lastMs);

// A band across the whole chart would set nothing apart.
const shownPeriods = ({ corrections = [], all_corrected: isAll }) => corrections.filter(({ bad }) => bad || !isAll);

// Returns the bands of a panel's series for `Chart.set`. A label names series only if others lack its period.
export function correctionBands(group) {
  const all = group.flatMap((one) => shownPeriods(one).map((period) => ({ period, name: one.label })));
  return [...Map.groupBy(all, ({ period }) => JSON.stringify(period)).values()].map((same) => {
    const { period } = same[0];
    const names = same.length < group.length ? `: ${same.map(({ name }) => name).join(", ")}` : "";
    return { first: period.from_ms / 1000, last: period.until_ms / 1000, color: "muted", isHatched: period.bad, label: kindOf(period) + names };
  }).sort((one, other) => one.first - other.first);
}

// Returns a sentence about the periods of a series, or "".
export function correctionsNote(one, zone) {
  const parts = shownPeriods(one).map((period) => `${kindOf(period)} from ${shortText(period.from_ms, zone)} until ${shortText(period.until_ms, zone)}`);
  if (one.all_corrected && one.corrections.some(({ bad }) => !bad)) parts.unshift("corrected in the whole range");
  const more = parts.length > LISTED ? [`and ${parts.length - LISTED} more`] : [];
  return parts.length ? `${one.label}: ${[...parts.slice(0, LISTED), ...more].join("; ")}.` : "";
}
