// Series that are drawn as bars instead of a line.

const BARS_START = 0.1; // where the bars start, as a share of the step's width
export const BARS_END = 0.9; // with 31 days as the step of a month, February's bars still end before March

// Returns the [left, right] seconds of a step's bar. The bars of `count` series stand side by side, and `place` counts from 0.
export function barEdges(start, stepSeconds, place, count) {
  const width = (stepSeconds * (BARS_END - BARS_START)) / count;
  const left = start + stepSeconds * BARS_START + place * width;
  return [left, left + width];
}

// Returns [left, top, width, height] of a bar, in the pixels of the canvas. `at` is the index of its step.
function barRectangle(plot, stepSeconds, place, at) {
  const { data } = plot;
  const value = data[place + 1][at];
  const [first, last] = barEdges(data[0][at], stepSeconds, place, data.length - 1);
  const left = plot.valToPos(first, "x", true);
  const right = plot.valToPos(last, "x", true);
  const low = plot.valToPos(Math.min(0, value), "y", true);
  const high = plot.valToPos(Math.max(0, value), "y", true);
  // A bar of 0 is a thin line, which tells it from a step without readings.
  const height = Math.max(devicePixelRatio, low - high);
  const width = Math.max(devicePixelRatio, right - left);
  const lastLeft = plot.bbox.left + plot.bbox.width - width;
  return [Math.min(left, lastLeft), low - height, width, height];
}

// Joins the rectangles, each [left, top, width, height], that are at most a pixel wide and share a column of pixels.
// A canvas needs many seconds to fill 100,000 of them.
export function inColumns(rectangles) {
  const wide = [];
  const columns = new Map(); // left -> [top, bottom]
  for (const rectangle of rectangles) {
    const [left, top, width, height] = rectangle;
    if (width > devicePixelRatio) {
      wide.push(rectangle);
      continue;
    }
    const column = Math.floor(left);
    const [highest, lowest] = columns.get(column) ?? [Infinity, -Infinity];
    columns.set(column, [Math.min(highest, top), Math.max(lowest, top + height)]);
  }
  return [...wide, ...[...columns].map(([left, [top, bottom]]) => [left, top, devicePixelRatio, bottom - top])];
}

// Returns the rectangles to fill for the bars of a series whose first second passes `isWanted`.
export function barRectangles(plot, stepSeconds, place, isWanted = () => true) {
  const [times, values] = [plot.data[0], plot.data[place + 1]];
  const steps = [...values.keys()].filter((at) => typeof values[at] === "number" && isWanted(times[at]));
  return inColumns(steps.map((at) => barRectangle(plot, stepSeconds, place, at)));
}

// Returns the `paths` of a uPlot series with a bar in each step.
export function bars(stepSeconds) {
  return (plot, line) => {
    const fill = new Path2D();
    for (const rectangle of barRectangles(plot, stepSeconds, line - 1)) fill.rect(...rectangle);
    const clip = new Path2D();
    clip.rect(plot.bbox.left, plot.bbox.top, plot.bbox.width, plot.bbox.height);
    return { fill, clip };
  };
}
