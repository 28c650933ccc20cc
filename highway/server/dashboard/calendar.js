// Days, weeks, months and years by a view's `time_zone` and `day_start`. A period is [first, end] in ms, and excludes its end.

import { fromLocalMs, toLocalMs, zoneOf } from "./zone.js";

// By unit: the local ms of the midnight that begins the period `shift` periods after the one containing the local
// `date`. Date handles overflow, such as month 13.
const STARTS = {
  day: (date, shift) => Date.UTC(date.getUTCFullYear(), date.getUTCMonth(), date.getUTCDate() + shift),
  week: (date, shift) => STARTS.day(date, 7 * shift - ((date.getUTCDay() + 6) % 7)), // Monday, as in the API
  month: (date, shift) => Date.UTC(date.getUTCFullYear(), date.getUTCMonth() + shift),
  year: (date, shift) => Date.UTC(date.getUTCFullYear() + shift, 0),
};

// Returns [hours, minutes] of a time such as "06:00". Other texts count as midnight here, and the broker refuses them.
const timeOfDay = (text) => /^([01]?\d|2[0-3]):([0-5]\d)$/.exec(text)?.slice(1).map(Number) ?? [0, 0];

// Returns the start of the period `shift` periods after the one with the local date of `ms`.
function startOf(unit, ms, view, shift) {
  const zone = zoneOf(view);
  const midnight = new Date(STARTS[unit](new Date(toLocalMs(ms, zone)), shift));
  return fromLocalMs(midnight.setUTCHours(...timeOfDay(view.day_start)), zone);
}

// Returns the period that contains `ms`, moved by `shift` periods. `unit` is a key of STARTS.
export function periodOf(unit, ms, view, shift = 0) {
  const current = ms < startOf(unit, ms, view, 0) ? -1 : 0; // the end of a night shift belongs to the day before
  return [startOf(unit, ms, view, current + shift), startOf(unit, ms, view, current + shift + 1)];
}

// The unit of a range that is exactly one period; otherwise undefined.
export function unitOf(range, view) {
  return Object.keys(STARTS).find((unit) => periodOf(unit, range[0], view).every((ms, side) => ms === range[side]));
}

// Returns a period with its dates unchanged, but at the view's `day_start`.
export const atDayStart = (period, view) => period.map((ms) => startOf("day", ms, view, 0));
