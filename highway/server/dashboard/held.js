// For sensors that report only changes: the value that holds at the start of a chart, from a reading before it.

const DAY_MS = 86_400_000;

// Whether a view shows actual values. Only those can be held until the next point; a step's mean can't.
export const showsReadings = ({ step, aggregate }) => !step || aggregate === "last";

// Returns advice if the view applies a numeric aggregate to a text field; otherwise "".
export function adviceForText(series, view) {
  const hidesText = !showsReadings(view) && series.some(({ unconverted }) => unconverted);
  if (!hidesText) return "";
  if (view.aggregate === "hours") return 'For the hours of a text field, enter a state under "While value equals", such as RUN.';
  return 'For the values of a text field, set "Of each step" to last, or Step to none.';
}

// Returns the series of a response, adding `held`: the earlier value that is still valid at the start of the range.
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
  const unchanged = [...held.values()]
    .filter(({ topic }) => !series.some((one) => one.topic === topic))
    .map((one) => ({ ...one, points: [], messages: 0, missing: 0, unconverted: 0 }));
  return [...series, ...unchanged].map((one) => {
    const before = held.get(one.topic);
    return before?.field === one.field && before.isState === one.isState ? { ...one, held: before.points[0].value } : one;
  });
}
