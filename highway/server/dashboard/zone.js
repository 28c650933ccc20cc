// The time zone and the decimal mark of a view. Both are in its address, so that a shared link has the same steps,
// labels and downloads everywhere. A "local ms" is a wall-clock time in the zone, written as if it were in UTC.

import { currentView } from "./address.js";

const MINUTE_MS = 60_000;
const DAY_MS = 86_400_000;
const formats = new Map(); // zone -> Intl.DateTimeFormat, which is slow to create; null for an unknown zone

function formatOf(timeZone) {
  if (!formats.has(timeZone)) {
    try {
      // The Swedish locale writes 2026-10-25 14:30:00.
      formats.set(timeZone, new Intl.DateTimeFormat("sv-SE", { timeZone, dateStyle: "short", timeStyle: "medium" }));
    } catch {
      formats.set(timeZone, null);
    }
  }
  return formats.get(timeZone);
}

export const isKnownZone = (zone) => Boolean(zone && formatOf(zone));

const BROWSER_ZONE = Intl.DateTimeFormat().resolvedOptions().timeZone;
export const OWN_ZONE = isKnownZone(BROWSER_ZONE) ? BROWSER_ZONE : "UTC";
const OWN_DECIMAL = (1.5).toLocaleString(navigator.language).includes(",") ? "comma" : "point";

// The chart refuses to load with an unknown zone, but its controls still need one.
export const zoneOf = (view) => (isKnownZone(view.time_zone) ? view.time_zone : OWN_ZONE);

export const decimalMarkOf = (view) => ((view.decimal || OWN_DECIMAL) === "comma" ? "," : ".");

// The decimal mark of the readings outside a chart: that of the page's chart, or else the browser's.
export const pageMark = () => decimalMarkOf(currentView());

// Returns a view that names what it would otherwise take from the browser. The decimal mark is part of a report, which has steps.
export function pinned(view) {
  return { ...view, time_zone: view.time_zone || OWN_ZONE, decimal: view.decimal || (view.step && OWN_DECIMAL) };
}

// Such as "2026-10-25 14:30:00", which spreadsheets everywhere read as a date.
export const localText = (ms, zone) => formatOf(zone).format(ms);

function offsetMs(ms, zone) {
  const wholeSeconds = Math.floor(ms / 1000) * 1000;
  return Date.parse(`${localText(wholeSeconds, zone).replace(" ", "T")}Z`) - wholeSeconds;
}

export const toLocalMs = (ms, zone) => ms + offsetMs(ms, zone);

// Returns the Unix times that have a local time: two in the hour that repeats in autumn, and none in a skipped hour.
function occurrences(localMs, zone) {
  const offsets = new Set([offsetMs(localMs - DAY_MS, zone), offsetMs(localMs + DAY_MS, zone)]);
  return [...offsets].map((offset) => localMs - offset).filter((ms) => toLocalMs(ms, zone) === localMs);
}

// Like the broker, takes a repeated time for its first occurrence, and a skipped 02:30 for 03:30.
export function fromLocalMs(localMs, zone) {
  return occurrences(localMs, zone)[0] ?? localMs - offsetMs(localMs - DAY_MS, zone);
}

// Returns the offset from UTC, such as "+02:00", if the local time occurs twice; otherwise "".
export function offsetIfRepeated(ms, zone) {
  const offset = offsetMs(ms, zone);
  if (occurrences(ms + offset, zone).length < 2) return "";
  return `${offset < 0 ? "-" : "+"}${new Date(Math.abs(offset)).toISOString().slice(11, 16)}`;
}

// Such as "2026-10-25 14:30", or only the date at midnight.
export function shortText(ms, zone) {
  const offset = offsetIfRepeated(ms, zone);
  const isWholeMinute = ms % MINUTE_MS === 0;
  const text = localText(ms, zone).slice(0, isWholeMinute ? 16 : 19);
  return offset ? `${text}${offset}` : text.replace(/ 00:00$/, "");
}

// Such as "2026-10-25 14:30:00.250".
export function exactText(ms, zone) {
  return `${localText(ms, zone)}${new Date(ms).toISOString().slice(19, 23)}${offsetIfRepeated(ms, zone)}`;
}
