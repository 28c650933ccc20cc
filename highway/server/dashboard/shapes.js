// Series that are drawn as rectangles instead of a line. Each function returns the `paths` of a uPlot series.

const BARS_START = 0.1; // where the bars start, as a share of the step's width
export const BARS_END = 0.9; // with 31 days as the step of a month, February's bars still end before March
const LANE_SHARE = 0.6; // a lane's height, as a share of the distance between lanes
const LEAST_STATE_PX = 2; // a door that was open for a second stays visible

// `cornersOf` gets the times, the values and the index of a point, and returns [left, right, low, high] in their units.
function rectangles(leastWidthPx, cornersOf) {
  return (plot, line) => {
    const [times, values] = [plot.data[0], plot.data[line]];
    const fill = new Path2D();
    values.forEach((value, at) => {
      if (typeof value !== "number") return;
      const [left, right, low, high] = cornersOf(times, values, at).map((corner, side) => plot.valToPos(corner, side < 2 ? "x" : "y", true));
      // A bar of 0 is a thin line, which tells it from a step without readings.
      const height = Math.max(devicePixelRatio, low - high);
      const width = Math.max(leastWidthPx * devicePixelRatio, right - left);
      const lastLeft = plot.bbox.left + plot.bbox.width - width; // the newest state may begin at the very end
      fill.rect(Math.min(left, lastLeft), low - height, width, height);
    });
    const clip = new Path2D();
    clip.rect(plot.bbox.left, plot.bbox.top, plot.bbox.width, plot.bbox.height);
    return { fill, clip };
  };
}

// Returns the [left, right] seconds of a step's bar. The bars of `count` series stand side by side, and `place` counts from 0.
export function barEdges(start, stepSeconds, place, count) {
  const width = (stepSeconds * (BARS_END - BARS_START)) / count;
  const left = start + stepSeconds * BARS_START + place * width;
  return [left, left + width];
}

// A bar in each step.
export function bars(stepSeconds, place, count) {
  return rectangles(1, (times, values, at) => (
    [...barEdges(times[at], stepSeconds, place, count), Math.min(0, values[at]), Math.max(0, values[at])]));
}

// A lane for each state, which is filled from a point to the next one, unless an outage follows.
export function lanes() {
  return rectangles(LEAST_STATE_PX, (times, values, at) => {
    const right = typeof values[at + 1] === "number" ? times[at + 1] : times[at];
    return [times[at], right, values[at] - LANE_SHARE / 2, values[at] + LANE_SHARE / 2];
  });
}
