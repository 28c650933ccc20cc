// Days, weeks, months and years in the browser's time zone. A period is [first, end] in ms, and excludes its end.

// By unit: the start of the period `shift` periods after the one containing `date`. Date handles overflow, such as
// month 13.
const STARTS = {
  day: (date, shift) => new Date(date.getFullYear(), date.getMonth(), date.getDate() + shift),
  week: (date, shift) => STARTS.day(date, 7 * shift - ((date.getDay() + 6) % 7)), // Monday, as in the API
  month: (date, shift) => new Date(date.getFullYear(), date.getMonth() + shift),
  year: (date, shift) => new Date(date.getFullYear() + shift, 0),
};

// Returns the period that contains `ms`, moved by `shift` periods. `unit` is a key of STARTS.
export function periodOf(unit, ms, shift = 0) {
  return [shift, shift + 1].map((count) => STARTS[unit](new Date(ms), count).getTime());
}

// The unit of a range that is exactly one period; otherwise undefined.
export function unitOf(range) {
  return Object.keys(STARTS).find((unit) => periodOf(unit, range[0]).every((ms, side) => ms === range[side]));
}
