// Days, weeks, months and years in the browser's time zone. A period is [first, end] in ms, and excludes its end.

// By unit: the start of the period `shift` periods after the one containing `date`. Date handles overflow, such as
// month 13.
const STARTS = {
  day: (date, shift) => new Date(date.getFullYear(), date.getMonth(), date.getDate() + shift),
  week: (date, shift) => STARTS.day(date, 7 * shift - ((date.getDay() + 6) % 7)), // Monday, as in the API
  month: (date, shift) => new Date(date.getFullYear(), date.getMonth() + shift),
  year: (date, shift) => new Date(date.getFullYear() + shift, 0),
};

// Returns [hours, minutes] of a time such as "06:00". Other texts count as midnight here, and the broker refuses them.
const timeOfDay = (text) => /^([01]?\d|2[0-3]):([0-5]\d)$/.exec(text)?.slice(1).map(Number) ?? [0, 0];

// Returns the period that contains `ms`, moved by `shift` periods. `unit` is a key of STARTS. Days begin at `dayStart`.
// Like the broker, Date takes a repeated time for its first occurrence, and a skipped 02:30 for 03:30.
export function periodOf(unit, ms, dayStart, shift = 0) {
  const startOf = (count) => STARTS[unit](new Date(ms), count).setHours(...timeOfDay(dayStart));
  const current = ms < startOf(0) ? -1 : 0; // the end of a night shift belongs to the day before
  return [startOf(current + shift), startOf(current + shift + 1)];
}

// The unit of a range that is exactly one period; otherwise undefined.
export function unitOf(range, dayStart) {
  return Object.keys(STARTS).find((unit) => periodOf(unit, range[0], dayStart).every((ms, side) => ms === range[side]));
}

// Returns a period with its dates unchanged, but another time of day.
export const atDayStart = (period, dayStart) => period.map((ms) => new Date(ms).setHours(...timeOfDay(dayStart)));
