// Formats numbers, sizes and times.

import { nowMs } from "./clock.js";
import { pageMark } from "./zone.js";

export function number(value) {
  return Math.round(value).toLocaleString("en-US");
}

export const counted = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export function short(value) {
  if (value < 10_000) return number(value);
  for (const [unit, size] of [["G", 1e9], ["M", 1e6], ["k", 1e3]]) {
    if (value >= size) return `${(value / size).toFixed(value < 100 * size ? 1 : 0)}${unit}`;
  }
  return number(value);
}

export function rate(value) {
  if (value > 0 && value < 0.1) return String(+value.toPrecision(2));
  return value > 0 && value < 10 ? value.toFixed(1) : short(value);
}

const RATE_UNITS = [
  { symbol: "/s", words: "a second", seconds: 1 },
  { symbol: "/min", words: "a minute", seconds: 60 },
  { symbol: "/h", words: "an hour", seconds: 3600 },
  { symbol: "/day", words: "a day", seconds: 86_400 },
];
const LEAST_RATE = 0.001;

// Returns one unit for rates that are shown together: the shortest in which the highest rate is about 1 or more.
export function rateUnit(ratesPerSecond) {
  const highest = Math.max(...ratesPerSecond);
  return RATE_UNITS.find(({ seconds }) => !highest || highest * seconds >= 0.95) ?? RATE_UNITS.at(-1);
}

export function rateIn(unit, perSecond) {
  const value = perSecond * unit.seconds;
  return value > 0 && value < LEAST_RATE ? `< ${LEAST_RATE}` : rate(value);
}

export const rateText = (perSecond, unit = rateUnit([perSecond])) => `${rateIn(unit, perSecond)} ${unit.symbol}`;

// A value of a sensor, without the noise of binary fractions.
export function reading(value) {
  const magnitude = Math.abs(value);
  if (magnitude >= 1e21 || (magnitude && magnitude < 1e-6)) return String(+value.toPrecision(6));
  return value.toLocaleString("en-US", magnitude >= 1e5 ? { maximumFractionDigits: 3 } : { maximumSignificantDigits: 8 });
}

// Rewrites a formatted number for a decimal mark. With a comma, a narrow space groups the digits, because the
// rest of the page has decimal points, beside which 4.380 would be ambiguous.
export const withMark = (text, mark) => (mark === "," ? text.replaceAll(",", "\u202f").replaceAll(".", ",") : text);

// An empty text is a state too, such as that of a fault that has cleared.
export const stateName = (text) => (text === "" ? "(empty)" : text);

export const isTemperature = (unit) => unit === "°C" || unit === "°F";

const MAX_EXTRA_DIGITS = 15;

// Rounds to six significant digits, the precision of a 32-bit float. A temperature, and a value from 10,000 on, gets up
// to two decimals instead. `extra` adds digits.
function withDigits(value, unit, extra) {
  const magnitude = Math.abs(value);
  const isTiny = magnitude > 0 && magnitude < 1e-6 && !isTemperature(unit);
  if (magnitude >= 1e15 || isTiny) return value.toExponential(5 + extra).replace(/\.?0*e/, "e");
  const digits = magnitude >= 1e4 || isTemperature(unit) ? { maximumFractionDigits: 2 + extra } : { maximumSignificantDigits: 6 + extra };
  return value.toLocaleString("en-US", digits).replace(/^-0$/, "0");
}

// Rounds for display, but never onto or across an alarm threshold. `cli/console/rounding.py` has the same rule.
export function rounded(value, { unit = null, thresholds = [] } = {}) {
  const numbers = thresholds.filter(Number.isFinite);
  for (let extra = 0; extra <= MAX_EXTRA_DIGITS; extra += 1) {
    const text = withDigits(value, unit, extra);
    const shown = +text.replaceAll(",", "");
    if (numbers.every((threshold) => Math.sign(shown - threshold) === Math.sign(value - threshold))) return text;
  }
  return String(value);
}

// The text of a number, rounded. An integer stays as it is, because it may be an id with more digits than a float has.
export const roundedText = (text, field) => (/[.e]/i.test(text) && Number.isFinite(+text) ? rounded(+text, field) : text);

// Formats a last value from the API. Only numbers are rounded, so a text such as the version "1.10" is unchanged.
// `alarms` are the sensor's open ones, which have the thresholds of a gateway's rules.
export function valueText({ field, value, text, unit, thresholds = [] }, alarms) {
  if (typeof value !== "number") return stateName(text);
  const limits = alarms.filter((alarm) => alarm.field === field).map(({ limit }) => limit);
  return withMark(roundedText(text, { unit, thresholds: [...thresholds, ...limits] }), pageMark());
}

// Formats axis labels at full precision, because rounding could give neighbouring ticks the same label.
export function tickLabels(ticks) {
  const largest = Math.max(...ticks.map(Math.abs));
  const label = (tick) => (largest >= 1e15 || largest < 1e-6 ? String(+tick.toPrecision(15)) : (tick + 0).toLocaleString("en-US", { maximumSignificantDigits: 15 }));
  return ticks.map(label).map((text, at, all) => (text === all[at - 1] ? "" : text));
}

export const fieldName = (field) => (field === "." ? "(value)" : field ?? "");

// Returns a byte count as [number, unit], such as ["1.5", "MiB"].
export function size(bytes) {
  let value = bytes;
  for (const unit of ["B", "KiB", "MiB", "GiB", "TiB"]) {
    if (value < 1024 || unit === "TiB") return [value < 10 && unit !== "B" ? value.toFixed(1) : value.toFixed(0), unit];
    value /= 1024;
  }
  return ["", ""];
}

export const sizeText = (bytes) => size(bytes).join(" ");

export function span(seconds) {
  if (seconds < 1) return `${(seconds * 1000).toFixed(0)} ms`;
  if (seconds < 90) return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  if (seconds < 5400) return `${(seconds / 60).toFixed(0)} min`;
  if (seconds < 129_600) return `${(seconds / 3600).toFixed(1)} h`;
  return `${(seconds / 86_400).toFixed(1)} days`;
}

// Like `span`, for milliseconds, and without a needless decimal: "24 h".
export const wholeSpan = (ms) => span(ms / 1000).replace(".0 ", " ");

export const ago = (ms) => `${span(Math.max(0, (nowMs() - ms) / 1000))} ago`;

export function time(ms) {
  const date = new Date(ms);
  const two = (value, width = 2) => String(value).padStart(width, "0");
  return `${two(date.getHours())}:${two(date.getMinutes())}:${two(date.getSeconds())}.${two(date.getMilliseconds(), 3)}`;
}

export function day(ms) {
  const date = new Date(ms);
  const two = (value) => String(value).padStart(2, "0");
  return `${date.getFullYear()}-${two(date.getMonth() + 1)}-${two(date.getDate())} ${time(ms)}`;
}

export const toMinute = (ms) => day(ms).slice(0, 16);

export const toSecond = (ms) => day(ms).slice(0, 19);

// The broker's sentences have times in UTC, and the pages show local time.
export const withLocalTimes = (text) => text.replace(/\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z/g, (utc) => toMinute(Date.parse(utc)));

// Local time as the broker reads it, such as 2026-10-01T08:30:00+02:00.
export function withOffset(ms) {
  const minutesAhead = -new Date(ms).getTimezoneOffset();
  const offset = new Date(Math.abs(minutesAhead) * 60_000).toISOString().slice(11, 16);
  return `${toMinute(ms).replace(" ", "T")}:00${minutesAhead < 0 ? "-" : "+"}${offset}`;
}

// Formats a timestamp: only the time if it is today, otherwise with the date.
export function moment(ms) {
  return day(ms).slice(0, 10) === day(nowMs()).slice(0, 10) ? time(ms) : day(ms).slice(5, 16);
}

const MAX_INDENT = 20;

// Indents JSON, and returns other text unchanged. It edits only whitespace, because re-serialising would round long
// integers.
export function indented(text) {
  try {
    JSON.parse(text);
  } catch {
    return text;
  }
  let depth = 0;
  const line = (change) => `\n${"  ".repeat(Math.min(MAX_INDENT, depth += change))}`;
  return text.replace(/"[^"\\]*(?:\\.[^"\\]*)*"|[{[]\s*[}\]]|[{}[\],:]|\s+/g, (token) => {
    if (token === "{" || token === "[") return token + line(1);
    if (token === "}" || token === "]") return line(-1) + token;
    if (token === ",") return token + line(0);
    return token === ":" ? ": " : token.trim();
  });
}

export function hex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = [...bytes.subarray(at, at + 16)];
    const digits = row.map((byte) => byte.toString(16).padStart(2, "0"));
    const text = row.map((byte) => (byte >= 32 && byte < 127 ? String.fromCharCode(byte) : ".")).join("");
    const left = digits.slice(0, 8).join(" ").padEnd(23);
    lines.push(`${at.toString(16).padStart(6, "0")}  ${left}  ${digits.slice(8).join(" ").padEnd(23)}  ${text}`);
  }
  return lines.join("\n");
}
