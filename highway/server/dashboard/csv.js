// The readings of a chart as a CSV file, in which the text of a device stays text in a spreadsheet, as in `highway export`.

import { h } from "./dom.js";

const FORMULA = /^[\s\x1c-\x1f\x85]*[=+\-@]/;
const NEEDS_QUOTES = /[",;\t\r\n]/; // some spreadsheets also split at semicolons and tabs
const KEEP_MS = 60_000; // for the browser to save the file

function cell(text) {
  const safe = FORMULA.test(text) ? `'${text}` : text;
  return NEEDS_QUOTES.test(safe) ? `"${safe.replaceAll('"', '""')}"` : safe;
}

// Parses an answer of the broker, and keeps each value as it is written, because a Number rounds long integers.
export function parseExactly(text) {
  return JSON.parse(text, (name, value, context) => (name === "value" ? context?.source ?? value : value));
}

// `column` names the values. `local_time` is in `timeZone`, and has the form that spreadsheets read as a date.
export function toCsv(series, column, timeZone) {
  const local = new Intl.DateTimeFormat("sv-SE", { timeZone, dateStyle: "short", timeStyle: "medium" });
  const rows = series.flatMap(({ topic, field, unit, points }) => {
    const names = `${cell(topic)},${cell(field ?? "")}`;
    return points.map(({ time, value }) => `${new Date(time).toISOString()},${local.format(time)},${names},${value},${cell(unit ?? "")}\n`);
  });
  return `time,local_time,topic,field,${column},unit\n${rows.join("")}`;
}

export function download(name, text) {
  // Without a byte order mark, Excel garbles a unit such as °C.
  const href = URL.createObjectURL(new Blob(["\ufeff", text], { type: "text/csv" }));
  h("a", { href, download: `${name.replace(/[^\p{L}\p{N}-]+/gu, "_").slice(0, 100)}.csv` }).click();
  setTimeout(() => URL.revokeObjectURL(href), KEEP_MS);
}
