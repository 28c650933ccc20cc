// For sensors that report only changes: the value that holds at the start of a chart, and the times when no value holds.

import { nowMs } from "./clock.js";
import { badPeriods } from "./corrections.js";
import { fieldName } from "./format.js";
import { outages, outagesOf } from "./outages.js";

const DAY_MS = 86_400_000;

// Whether a view shows actual values. Only those can be held until the next point; a step's mean can't.
export const showsReadings = ({ step, aggregate }) => !step || aggregate === "last";

// Returns advice if a field is configured as a number, as `fields: [contact]` does, but sends states; otherwise "".
export function adviceForType(series) {
  const { field, fitting_type: type } = series.find((one) => one.fitting_type) ?? {};
  if (!type) return "";
  const sent = type === "boolean" ? "values such as true or ON" : "text";
  return `The field ${fieldName(field)} is configured as a number, but has ${sent}. To chart its states, give it \`type: ${type}\` under \`fields\` in its topic entry.`;
}

// Returns advice if the view needs numbers of a text field; otherwise "".
export function adviceForText(series, view) {
  const ofType = adviceForType(series);
  if (ofType) return ofType;
  const hidesText = !showsReadings(view) && series.some(({ unconverted }) => unconverted);
  if (!hidesText) return "";
  if (view.aggregate === "hours") return 'For the hours of a text field, enter a state under "While value equals", such as RUN.';
  return 'For the values of a text field, set "Of each step" to last, or Step to none.';
}

// Whether a series is blank between changes because its topic entry may lack `only_changes`. A sensor that reports at
// intervals mostly repeats its state. `lastMs` is the end of the chart.
export function mayLackOnlyChanges(one, lastMs) {
  const { points } = one;
  const isSwitch = one.isState || (points.length > 1 && points.every(({ value }) => value === 0 || value === 1));
  if (one.only_changes || !isSwitch || !points.length) return false;
  const repeats = points.filter(({ value }, at) => value === points[at - 1]?.value).length;
  const endsBlank = outages([...points.map(({ time }) => time), lastMs]).at(-1);
  return repeats < points.length / 2 && (endsBlank || outagesOf(one).includes(true));
}

// Returns the series of a response, adding `held`: the earlier value that is still valid at the start of the range, and
// `heldMs`, the time of its reading. An empty range gets an empty series for an earlier state that doesn't hold.
// `ask` repeats the query for the same topic and field with other parameters.
export async function withHeldValues({ from_ms: fromMs, series }, ask) {
  if (fromMs === null) return series;
  const known = series.length ? series : (await ask({ from: "-1" })).series;
  const mayBeInHistory = !known.length; // the history may have readings whose messages have expired
  const wanted = known.filter((one) => one.only_changes);
  const held = new Map(); // topic -> series with its last value before the start
  // Most sensors have changed within a day, which is much less to read.
  for (const from of [`@${Math.max(0, fromMs - DAY_MS)}`, "earliest"]) {
    if (!mayBeInHistory && wanted.every(({ topic }) => held.has(topic))) break;
    const earlier = await ask({ from, until: `@${fromMs}`, aggregate: "last" });
    for (const one of earlier.series) {
      if (one.only_changes && one.points.length) held.set(one.topic, one);
    }
  }
  const unheld = known.filter((one) => one.isState && !one.only_changes && one.points[0].time < fromMs);
  const unchanged = [...held.values(), ...unheld]
    .filter(({ topic }) => !series.some((one) => one.topic === topic))
    .map((one) => ({ ...one, points: [], messages: 0, missing: 0, outside_valid: 0, unconverted: 0, corrections: [], all_corrected: false }));
  return [...series, ...unchanged].map((one) => {
    const before = held.get(one.topic);
    if (before?.field !== one.field) return one;
    const { isState, last, unit, points: [{ value, time }] } = before;
    // Messages that omit the field, such as a Last Will, show neither its SenML unit nor whether it has states or numbers.
    const isOmitted = one.messages > 0 && one.missing === one.messages;
    const inRange = isOmitted ? { ...one, unit: one.unit ?? unit, ...(isState && { isState, last, limits: {} }) } : one;
    return inRange.unit === unit && inRange.isState === isState ? { ...inRange, held: value, heldMs: time } : one;
  });
}

// Joins the broker's `unknown` steps into gaps, each {fromMs, untilMs}. A gap needs a step that is wholly unknown, and
// takes the unknown time of the steps beside it. A gap that lasts to the end has no end.
export function gapsOf(steps, fromMs, untilMs) {
  const starts = [...steps.map(({ time }) => Math.max(time, fromMs)), untilMs];
  const isUnknown = (at) => steps[at]?.ms > 0 && steps[at].ms >= starts[at + 1] - starts[at];
  const gaps = [];
  steps.forEach((_, at) => {
    if (!isUnknown(at)) return;
    if (!isUnknown(at - 1)) gaps.push({ fromMs: starts[at] - (steps[at - 1]?.ms ?? 0) });
    gaps.at(-1).untilMs = at + 1 < steps.length ? starts[at + 1] + steps[at + 1].ms : Infinity;
  });
  return gaps;
}

// Returns [first, last] ms of the time for which a series of an answer may have a value.
export function knownRange({ points, held, only_changes: onlyChanges }, { from_ms: fromMs, until_ms: untilMs }) {
  const lastMs = onlyChanges ? untilMs : points.at(-1).time + 1;
  return [held === undefined ? points[0]?.time : fromMs, Math.min(lastMs, nowMs())];
}

// Asks for the hours and the unknown time of a series, in about `stepCount` steps.
export function askHours({ topic, field, held }, [firstMs, lastMs], ask, stepCount, parameters) {
  return ask({
    topic, field, from: `@${firstMs}`, until: `@${lastMs}`, step: `${Math.ceil((lastMs - firstMs) / stepCount)}ms`,
    aggregate: "hours", unknown: true,
    look_back: held === undefined ? "0s" : `${Math.ceil(firstMs / DAY_MS)}d`, // as far as the search for `held`
    ...parameters,
  });
}

// Returns the series of `withHeldValues`, adding `gaps`: when a held value is unknown, as after a Last Will. The broker
// owns that rule, and tells the result for about `stepCount` steps. `ask` repeats the query with other parameters.
export function withGaps(answer, ask, stepCount) {
  return Promise.all(answer.series.map(async (one) => {
    if (!one.only_changes) return one;
    const [firstMs, lastMs] = knownRange(one, answer);
    if (!(firstMs < lastMs)) return one;
    const equals = one.isState ? (one.points[0]?.value ?? one.held) || "any" : ""; // a text is valid only if it is compared; with what doesn't matter
    const hours = await askHours(one, [firstMs, lastMs], ask, stepCount, { equals });
    const { unknown = [], corrections, all_corrected: isAll } = hours.series[0] ?? {};
    const ofUnchanged = !one.messages && { corrections, all_corrected: isAll }; // the range's own answer had no such series
    return { ...one, ...ofUnchanged, gaps: gapsOf(unknown, firstMs, lastMs) };
  }));
}

// Returns the published `points` of a table's column, and the held value for each other step in which the chart has a
// line. `starts` are those of the steps. `heldPoint` is the published form of `held`.
export function heldSteps(one, starts, [firstMs, lastMs]) {
  const own = new Map(one.points.map((point) => [point.time, point]));
  const blanks = [...(one.gaps ?? []), ...badPeriods(one), { fromMs: Math.min(lastMs, nowMs()), untilMs: Infinity }];
  let newest = one.heldPoint;
  return starts.flatMap((time, at) => {
    newest = own.get(time) ?? newest;
    const isBlank = ({ fromMs, untilMs }) => fromMs <= Math.max(time, firstMs) && (starts[at + 1] ?? lastMs) <= untilMs;
    return newest && (own.has(time) || !blanks.some(isBlank)) ? [{ ...newest, time }] : [];
  });
}

// Returns the points of a held line from `firstMs` to `lastMs`, with a null value in each of its gaps. The gaps are only
// as exact as their steps, so a reading within one stays, as a point of its own. A point that only continues a value
// has `sinceMs`, the time of the value's reading, because nothing changed at its own time.
export function heldPoints({ points, held, heldMs, gaps = [], corrections }, firstMs, lastMs) {
  const changes = held === undefined || points[0]?.time <= firstMs ? points : [{ time: firstMs, value: held, sinceMs: heldMs }, ...points];
  if (!changes.length) return [];
  const heldAt = (time) => {
    const before = changes.findLast((change) => change.time <= time);
    return { time, value: before.value, sinceMs: before.sinceMs ?? before.time };
  };
  const piece = (fromMs, untilMs) => {
    const within = changes.filter(({ time }) => fromMs <= time && time <= untilMs);
    return [...(within[0]?.time === fromMs ? [] : [heldAt(fromMs)]), ...within, heldAt(untilMs)];
  };
  const endMs = Math.max(lastMs, changes.at(-1).time);
  const bad = badPeriods({ corrections }).filter(({ fromMs }) => fromMs < endMs);
  const pieces = [];
  let knownMs = changes[0].time; // where the next piece of the line begins
  for (const { fromMs, untilMs } of [...gaps, ...bad].sort((one, other) => one.fromMs - other.fromMs)) {
    const hasPiece = fromMs > knownMs;
    if (hasPiece) pieces.push(piece(knownMs, fromMs), { time: fromMs, value: null });
    const covered = points.filter(({ time }) => (hasPiece ? time > fromMs : time >= knownMs) && time < untilMs);
    for (const point of covered) pieces.push(point, { time: point.time, value: null });
    knownMs = Math.max(knownMs, untilMs);
  }
  if (knownMs <= endMs) pieces.push(piece(knownMs, endMs));
  return pieces.flat();
}
