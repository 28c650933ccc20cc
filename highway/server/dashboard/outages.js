// Finds the outages between the points of a chart, where no line may be drawn.
//
// A pause is compared with the pauses around it, not with those of the whole chart, because a sensor may change its interval.

const NEIGHBOURS = 10; // pauses on each side
const USUAL_SHARE = 0.75; // of them are at most as long as the usual one; a median would be too short for irregular senders
const USUAL_PAUSES = 3; // a longer one is an outage, as for a device that is overdue
const MAX_STEPS = 1.5; // between two steps that follow each other; a day may have 25 hours
const MIN_OUTAGE_MS = 1000; // within a burst, the pauses are those of the network

// Returns for each of the ascending times whether an outage lies before it: an unusual pause of more than `leastMs`.
// Nothing tells that a pause without neighbours is usual.
export function outages(times, leastMs = 0) {
  const pauses = times.slice(1).map((time, at) => time - times[at]);
  const isOutage = (pause, at) => {
    if (pause <= Math.max(MIN_OUTAGE_MS, leastMs)) return false;
    const around = [...pauses.slice(Math.max(0, at - NEIGHBOURS), at), ...pauses.slice(at + 1, at + 1 + NEIGHBOURS)];
    const sorted = around.sort((one, other) => one - other);
    const usual = sorted[Math.floor(USUAL_SHARE * (sorted.length - 1))] ?? 0;
    return pause > USUAL_PAUSES * usual;
  };
  return [false, ...pauses.map(isOutage)];
}

// The same for the starts of steps. If a step usually has several readings, one without any is an outage.
export function outagesOfSteps(times, stepMs, readings) {
  if (readings < 2 * times.length) return outages(times, MAX_STEPS * stepMs);
  return times.map((time, at) => at > 0 && time - times[at - 1] > MAX_STEPS * stepMs);
}

// The longest pause that the broker itself makes when it thins readings to `most` points. It keeps two points of each interval,
// its intervals are up to twice as long as needed, and two neighbours may lie at the far ends of theirs.
export function thinningMs(times, most) {
  return (8 * (times.at(-1) - times[0])) / most;
}
