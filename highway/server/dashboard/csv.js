// The readings of a chart as a CSV file, in which the text of a device stays text in a spreadsheet, as in `highway export`.

import { h } from "./dom.js";
import { heldSteps } from "./held.js";
import { inHours } from "./unknown.js";
import { localText, offsetIfRepeated } from "./zone.js";

const FORMULA = /^[\s\x1c-\x1f\x85]*[=+\-@]/;
const NEEDS_QUOTES = /[",;\t\r\n]/; // some spreadsheets also split at semicolons and tabs
const MAX_CELLS = 5_000_000; // the broker limits the values, but not the empty cells between them
const HOURS = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 6, useGrouping: false }); // never with an exponent
const PART_ROWS = 10_000; // a large file is built in parts, because a browser limits the length of a text
const KEEP_MS = 60_000; // how long a download's object URL stays valid, so that the browser can save it

const quoted = (text) => (NEEDS_QUOTES.test(text) ? `"${text.replaceAll('"', '""')}"` : text);
const cell = (text) => quoted(FORMULA.test(text) ? `'${text}` : text);

// A point has an aggregate as `value`, or else a published `number` or `text`.
function valueCell({ value, number = value, text }, decimalMark) {
  return text === undefined ? quoted(String(number).replace(".", decimalMark)) : cell(text);
}

// Where the comma is the decimal mark, spreadsheets split at semicolons.
const separatorFor = (decimalMark) => (decimalMark === "," ? ";" : ",");

// Returns a series' points with hours such as 3.1666666666666665 rounded to six digits.
function withRoundedHours({ points, isHours }) {
  const round = (point) => (+HOURS.format(point.value) === +point.value ? point : { ...point, value: HOURS.format(point.value) });
  return isHours ? points.map(round) : points;
}

// A table's header has one unit for each column, so a SenML value in another unit must name its own.
function tableCell(point, unit, decimalMark) {
  const hasOtherUnit = point.unit !== undefined && point.unit !== unit;
  return hasOtherUnit ? cell(`${point.number ?? point.text} ${point.unit}`) : valueCell(point, decimalMark);
}

// Parses an answer of the broker, and keeps each value as it is written, because a Number rounds long integers.
export function parseExactly(text) {
  return JSON.parse(text, (name, value, context) => (name === "value" ? context?.source ?? value : value));
}

// `column` names the values. `local_time` is in `timeZone`.
export function toCsv(series, column, timeZone, decimalMark) {
  const line = (...cells) => `${cells.join(separatorFor(decimalMark))}\n`;
  const parts = [line("time", "local_time", "topic", "field", cell(column), "unit")];
  for (const one of series) {
    const points = withRoundedHours(one);
    const names = [cell(one.topic), cell(one.field ?? "")];
    const row = (point) => line(new Date(point.time).toISOString(), localText(point.time, timeZone), ...names, valueCell(point, decimalMark), cell(point.unit ?? one.unit ?? ""));
    for (let at = 0; at < points.length; at += PART_ROWS) parts.push(new Blob([points.slice(at, at + PART_ROWS).map(row).join("")]));
  }
  return parts;
}

// The unknown time of a series, as a series of hours.
function unknownOf({ topic, field, unknown }) {
  return { topic, field, unit: "h", aggregate: "unknown", points: unknown.map(({ time, ms }) => ({ time, value: HOURS.format(inHours(ms)) })) };
}

// A row for each of `times`, a column for each series, and then one for the unknown time of each series that tells it.
// `range` is the first and the last ms of the chart.
export function toTable(values, times, { aggregate, range, timeZone, hasWholeDays, decimalMark }) {
  const series = [...values.map((one) => ({ ...one, aggregate })), ...values.filter(({ unknown }) => unknown).map(unknownOf)];
  if (series.length * times.length > MAX_CELLS) throw new Error("The table would be too large. Choose a longer step, a shorter range or fewer sensors.");
  const label = (time) => (hasWholeDays ? localText(time, timeZone).slice(0, 10) : localText(time, timeZone) + offsetIfRepeated(time, timeZone));
  const titles = series.map((one) => [one.topic, one.field !== "." && one.field, one.aggregate, one.unit && `(${one.unit})`].filter(Boolean).join(" "));
  const header = [`${hasWholeDays ? "date" : "time"} (${timeZone})`, ...titles].map(cell);
  const pointsOf = (one) => (one.only_changes ? heldSteps(one, times, range) : withRoundedHours(one));
  const columns = series.map((one) => new Map(pointsOf(one).map((point) => [point.time, tableCell(point, one.unit, decimalMark)])));
  const rows = times.map((time) => [label(time), ...columns.map((cells) => cells.get(time) ?? "")]);
  return [header, ...rows].map((cells) => `${cells.join(separatorFor(decimalMark))}\n`);
}

// `parts` are the result of `toCsv` or `toTable`.
export function download(name, parts) {
  // Without a byte order mark, Excel garbles a unit such as °C.
  const href = URL.createObjectURL(new Blob(["\ufeff", ...parts], { type: "text/csv" }));
  h("a", { href, download: `${name.replace(/[^\p{L}\p{N}-]+/gu, "_").slice(0, 100)}.csv` }).click();
  setTimeout(() => URL.revokeObjectURL(href), KEEP_MS);
}
