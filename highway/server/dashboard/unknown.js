// The time for which the value of a report's series is unknown. The broker tells it for series of held values.

import { color, h } from "./dom.js";
import { number, withMark } from "./format.js";
import { barEdges, inColumns } from "./shapes.js";

const HOUR_MS = 3_600_000;
const HATCH_PX = 6;
const HATCH_OPACITY = 0.7;
const STRIP_PX = 20;
const STRIPS_SHARE = 0.4; // of the chart's height, for the strips of all series

export const inHours = (ms) => ms / HOUR_MS;

// Such as "5.2 h unknown". A short time has a smaller unit, so that it isn't rounded to 0.
export function unknownText(ms, mark) {
  if (ms >= HOUR_MS / 10) return `${withMark(inHours(ms).toLocaleString("en-US", { maximumFractionDigits: 2 }), mark)} h unknown`;
  return `${number(Math.ceil(ms / 1000))} s unknown`;
}

export const unknownEntry = ({ unknown_ms: ms, color: name, mark }) => h("span", { class: "unknown" }, h("i", { class: `swatch hatched ${name}` }), unknownText(ms, mark));

// Returns a Map from the first second of each step that has unknown time to {ms, value}. Without a point, `value` is 0.
export function unknownSteps({ points, unknown = [] }) {
  if (!unknown.length) return new Map();
  const values = new Map(points.map(({ time, value }) => [time, value]));
  return new Map(unknown.filter(({ ms }) => ms > 0).map(({ time, ms }) => [time / 1000, { ms, value: values.get(time) ?? 0 }]));
}

// Returns the top of the highest bar of hours with its unknown part. `lines` are results of `unknownSteps`.
export function highestStack(lines) {
  return lines.flatMap((steps) => [...steps.values()]).reduce((highest, { ms, value }) => Math.max(highest, value + inHours(ms)), 0);
}

export function hatching(canvas, name) {
  const size = Math.round(HATCH_PX * devicePixelRatio);
  const tile = h("canvas", { width: size, height: size }).getContext("2d");
  Object.assign(tile, { strokeStyle: color(name), lineWidth: devicePixelRatio, globalAlpha: HATCH_OPACITY });
  tile.moveTo(0, size);
  tile.lineTo(size, 0);
  tile.stroke();
  return canvas.createPattern(tile.canvas, "repeat");
}

// Hatches the unknown part of each step. On bars, which are hours, it stands on the known hours. Below lines, each
// series has a strip, whose height stands for the whole step.
export function drawUnknown(plot, lines, { colors, stepSeconds, hasBars }) {
  const { ctx: canvas, bbox } = plot;
  const heightOf = (value) => plot.valToPos(value, "y", true);
  const strip = Math.min(STRIP_PX * devicePixelRatio, (STRIPS_SHARE * bbox.height) / lines.length);
  lines.forEach((steps, place) => {
    if (!steps.size) return;
    canvas.fillStyle = hatching(canvas, colors[place]);
    const floor = bbox.top + bbox.height - place * strip;
    const rectangles = [...steps].map(([start, { ms, value }]) => {
      const edges = hasBars ? barEdges(start, stepSeconds, place, lines.length) : [start, start + stepSeconds];
      const [left, right] = edges.map((second) => plot.valToPos(second, "x", true));
      const bottom = hasBars ? heightOf(value) : floor;
      const top = hasBars ? heightOf(value + inHours(ms)) : floor - (strip * ms) / (1000 * stepSeconds);
      return [left, top, right - left, bottom - top];
    });
    for (const rectangle of inColumns(rectangles)) canvas.fillRect(...rectangle);
  });
}
