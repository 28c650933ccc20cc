// The SVG paths and the label of a trend. The rules for lines are those of the large chart in panels.js.

import { crossesBad } from "./corrections.js";
import { rounded } from "./format.js";
import { heldPoints } from "./held.js";
import { outages, thinningMs } from "./outages.js";

export const WIDTH = 200; // in SVG units; also the number of points to ask for
export const HEIGHT = 36;
const MARGIN = 3; // leaves space for the dot at the end
const DIGITS = 3;
const MAX_DECIMALS = 20; // the most that `toLocaleString` accepts

const magnitude = (value) => Math.floor(Math.log10(value || 1));

// Such as "13.7 to 22", with more digits if both ends would look the same, or if one would round onto a threshold.
export function rangeText(low, high, thresholds = []) {
  const forSize = DIGITS - 1 - magnitude(Math.max(-low, high));
  const forDifference = -magnitude(high - low);
  const decimals = Math.min(MAX_DECIMALS, Math.max(0, forSize, forDifference));
  const text = (value) => {
    const short = Number(value.toFixed(decimals)) + 0; // the sum turns -0 into 0
    const keepsSide = thresholds.every((threshold) => Math.sign(short - threshold) === Math.sign(value - threshold));
    return keepsSide ? short.toLocaleString("en-US", { maximumFractionDigits: decimals }) : rounded(value, { thresholds });
  };
  return low === high ? text(low) : `${text(low)} to ${text(high)}`;
}

// Returns the points within a range, with a null value in each gap.
function pointsWithin(series, [fromMs, untilMs]) {
  const points = series.points.filter(({ time }) => time >= fromMs);
  if (series.only_changes) {
    const held = series.points.findLast(({ time }) => time < fromMs)?.value ?? series.held;
    return heldPoints({ ...series, points, held }, fromMs, untilMs);
  }
  const times = points.map(({ time }) => time);
  const breaks = outages(times, thinningMs(times, WIDTH));
  return points.flatMap((point, at) => (breaks[at] || crossesBad(series, times[at - 1], point.time) ? [{ time: point.time, value: null }, point] : [point]));
}

// Splits points at the gaps. A direction has no line, so each of its points stands alone.
function piecesOf(points, isCircular) {
  const pieces = [[]];
  for (const point of points) {
    if (point.value === null || isCircular) pieces.push([]);
    if (point.value !== null) pieces.at(-1).push(point);
  }
  return pieces.filter((piece) => piece.length);
}

// Returns {paths: {area, limit, line, end}, label} for a series of the API, or null if it has no value within `range`.
export function shapeOf(series, range, isBoolean) {
  const pieces = piecesOf(pointsWithin(series, range), series.circular);
  if (!pieces.length) return null;
  const values = pieces.flat().map(({ value }) => value);
  const low = isBoolean ? 0 : Math.min(...values);
  const high = isBoolean ? 1 : Math.max(...values);
  const thresholds = Object.values(series.limits ?? {});

  const [fromMs, untilMs] = range;
  const xOf = (time) => Math.min(WIDTH, (WIDTH * (time - fromMs)) / (untilMs - fromMs)).toFixed(1);
  const shareOf = (value) => (high > low ? (value - low) / (high - low) : 0.5);
  const yOf = (value) => (HEIGHT - MARGIN - (HEIGHT - 2 * MARGIN) * shareOf(value)).toFixed(1);
  const dotAt = ({ time, value }) => `M${xOf(time)} ${yOf(value)}h0`;
  const hasSteps = series.only_changes || isBoolean;
  const lineTo = ({ time, value }) => (hasSteps ? `H${xOf(time)}V${yOf(value)}` : `L${xOf(time)} ${yOf(value)}`);
  const lines = pieces.map(([first, ...rest]) => dotAt(first) + rest.map(lineTo).join(""));

  const paths = {
    area: lines.map((line, at) => `${line}V${HEIGHT}H${xOf(pieces[at][0].time)}Z`).join(""),
    limit: thresholds.filter((one) => low <= one && one <= high).map((one) => `M0 ${yOf(one)}H${WIDTH}`).join(""),
    line: lines.join(""),
    end: dotAt(pieces.at(-1).at(-1)),
  };
  return { paths, label: isBoolean ? "" : rangeText(low, high, thresholds) };
}
