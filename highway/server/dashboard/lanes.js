// Draws states as lanes. Where states change faster than the pixels, a lane is filled to its state's share of the time.

import { color } from "./dom.js";
import { within } from "./marks.js";

const LANE_SHARE = 0.6; // a lane's height, as a share of the distance between lanes
const COLUMN_PX = 2; // shorter states are added up in columns of this width
const ALONE_PX = 12; // a narrow mark with at most one neighbour this near on each side is filled, so that it stays visible
const PALE_OPACITY = 0.16; // of the rest of a lane's height, which shows that the state occurred

// Returns the spans of a line of lane indexes: each state lasts until the next point, unless an outage follows.
export function spansOf([seconds, lanes]) {
  const spans = [];
  lanes.forEach((lane, at) => {
    if (lane === null) return;
    const last = typeof lanes[at + 1] === "number" ? seconds[at + 1] : seconds[at];
    if (lanes[at - 1] === lane) spans.at(-1).last = last;
    else spans.push({ lane, first: seconds[at], last, share: 1 });
  });
  return spans;
}

// Returns the marks of one lane from left to right, each {left, right, share}, with the narrow ones added up.
function inColumns(marks, columnPx, lastColumn) {
  const columns = new Map(); // number -> share
  const wide = marks.filter(({ left, right }) => right - left >= columnPx);
  for (const { left, right, share } of marks) {
    if (right - left >= columnPx) continue;
    const column = Math.min(lastColumn, Math.floor(left / columnPx)); // the newest state may begin at the very end
    const beyondPx = Math.max(0, right - (column + 1) * columnPx);
    columns.set(column, (columns.get(column) ?? 0) + (share * (right - left - beyondPx)) / columnPx);
    if (beyondPx) columns.set(column + 1, (columns.get(column + 1) ?? 0) + (share * beyondPx) / columnPx);
  }
  const narrow = [...columns].map(([column, share]) => ({ left: column * columnPx, right: (column + 1) * columnPx, share }));
  return [...wide, ...narrow].sort((one, other) => one.left - other.left);
}

function isAlone(marks, at, alonePx) {
  const { left, right } = marks[at];
  const gapBefore = left - (marks[at - 2]?.right ?? -Infinity);
  const gapAfter = (marks[at + 2]?.left ?? Infinity) - right;
  return right - left < alonePx / 2 && Math.min(gapBefore, gapAfter) > alonePx;
}

// `spans`: {lane, first, last, share}. The state `lane` held for `share` of the time from the second `first` to `last`.
export function drawLanes(plot, spans, colorName) {
  within(plot, (canvas, bbox, ratio) => {
    const marksByLane = new Map(spans.map(({ lane }) => [lane, []]));
    for (const { lane, first, last, share } of spans) {
      marksByLane.get(lane).push({ left: plot.valToPos(first, "x", true), right: plot.valToPos(last, "x", true), share });
    }
    const columnPx = Math.round(COLUMN_PX * ratio);
    const lastColumn = Math.floor((bbox.left + bbox.width) / columnPx) - 1;
    const [pale, solid] = [new Path2D(), new Path2D()];
    for (const [lane, all] of marksByLane) {
      const [bottom, top] = [-LANE_SHARE / 2, LANE_SHARE / 2].map((edge) => Math.round(plot.valToPos(lane + edge, "y", true)));
      const marks = inColumns(all, columnPx, lastColumn);
      marks.forEach(({ left, right, share }, at) => {
        const filled = isAlone(marks, at, ALONE_PX * ratio) ? 1 : Math.min(1, share);
        const height = Math.max(ratio, filled * (bottom - top));
        pale.rect(left, top, right - left, bottom - top);
        solid.rect(left, bottom - height, right - left, height);
      });
    }
    canvas.fillStyle = color(colorName);
    canvas.fill(solid);
    canvas.globalAlpha = PALE_OPACITY;
    canvas.fill(pale);
  });
}
