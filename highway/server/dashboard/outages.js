// Finds the outages between the points of a chart, where no line may be drawn.
//
// A pause is compared with the pauses around it, not with those of the whole chart, because a sensor may change its interval.

export const POINTS = 2000; // the most points per series: about two for each pixel
const NEIGHBOURS = 10; // a pause is compared with this many pauses on each side
const USUAL_SHARE = 0.75; // the usual pause is this quantile; a median would be too short for irregular senders
const USUAL_PAUSES = 3; // a pause longer than this many usual ones is an outage, as for an overdue device
const MAX_STEPS = 1.5; // consecutive steps are at most this many step lengths apart; a day may have 25 hours
const MIN_OUTAGE_MS = 1000; // shorter pauses are network jitter within a burst

// Returns for each of the ascending times whether an outage lies before it: an unusual pause of more than `leastMs`.
// With no other pause to compare it with, any pause above the minimum is an outage.
export function outages(times, leastMs = 0) {
  const pauses = times.slice(1).map((time, at) => time - times[at]);
  // No usual pause is below the shortest one, which spares a regular sensor the sorting for each of its points.
  const shortestMs = pauses.length > 1 ? pauses.reduce((one, other) => Math.min(one, other)) : 0;
  const isOutage = (pause, at) => {
    if (pause <= Math.max(MIN_OUTAGE_MS, leastMs, USUAL_PAUSES * shortestMs)) return false;
    const around = [...pauses.slice(Math.max(0, at - NEIGHBOURS), at), ...pauses.slice(at + 1, at + 1 + NEIGHBOURS)];
    const sorted = around.sort((one, other) => one - other);
    const usual = sorted[Math.floor(USUAL_SHARE * (sorted.length - 1))] ?? 0;
    return pause > USUAL_PAUSES * usual;
  };
  return [false, ...pauses.map(isOutage)];
}

// Like `outages`, for aggregated steps. If a working sensor fills every step, each empty step is an outage.
function outagesOfSteps(times, stepMs, fillsEveryStep) {
  if (!fillsEveryStep) return outages(times, MAX_STEPS * stepMs);
  return times.map((time, at) => at > 0 && time - times[at - 1] > MAX_STEPS * stepMs);
}

// The longest gap that the broker's downsampling to `most` points can create. The factor 8 is 2 points per interval,
// times 2 because intervals may be twice as long as needed, times 2 because a gap can span two intervals.
export function thinningMs(times, most) {
  return (8 * (times.at(-1) - times[0])) / most;
}

const readingsOf = ({ messages, missing, unconverted }) => messages - missing - unconverted;

export const isThinned = (one) => one.points.length < readingsOf(one);

// Returns `outages` for the points of a chart's series. `stepMs` is the length of its steps, if it has any.
export function outagesOf(one, stepMs) {
  const times = one.points.map(({ time }) => time);
  if (stepMs) return outagesOfSteps(times, stepMs, readingsOf(one) >= 2 * times.length);
  const mostPoints = one.isState ? (2 * POINTS) / 3 : POINTS; // for states, a third of the points are the last of their intervals
  return outages(times, isThinned(one) ? thinningMs(times, mostPoints) : 0);
}
