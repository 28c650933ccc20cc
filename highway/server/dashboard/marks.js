// What a chart draws beside its lines: the limits of alarms, a band for each alarm and correction, and the values of bars.

import { color } from "./dom.js";
import { withMark } from "./format.js";
import { barEdges, barRectangles } from "./shapes.js";
import { hatching } from "./unknown.js";

const FONT_PX = 12;
const DASH_PX = 6;
const LEAST_BAND_PX = 2; // a short alarm stays visible in the chart of a year
const BAND_OPACITY = 0.14;
const HATCHED_BAND_OPACITY = 0.5;
const LABEL_ROWS = 3; // where more labels of bands would overlap, the later ones are left out
const PARTIAL_OPACITY = 0.6; // of the page's colour over the bar of a partial step
const LEAST_FONT_PX = 8; // the days of a month fit on a phone
const HALO_PX = 3; // keeps a value legible on a bar or on hatching
export const BAR_VALUE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 2, maximumSignificantDigits: 2, roundingPriority: "morePrecision" });

// Calls `paint` with the canvas clipped to the plot area, and with the pixel ratio for high-DPI screens.
export function within(plot, paint) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
  ctx.clip();
  paint(ctx, bbox, devicePixelRatio);
  ctx.restore();
}

// `bands`: [{first, last, color, isHatched}], in seconds.
export function drawBands(plot, bands) {
  within(plot, (canvas, { top, height }, ratio) => {
    for (const band of bands) {
      const [left, right] = [band.first, band.last].map((second) => plot.valToPos(second, "x", true));
      canvas.globalAlpha = band.isHatched ? HATCHED_BAND_OPACITY : BAND_OPACITY;
      canvas.fillStyle = band.isHatched ? hatching(canvas, band.color) : color(band.color);
      canvas.fillRect(left, top, Math.max(LEAST_BAND_PX * ratio, right - left), height);
    }
  });
}

// Writes the `label` of each of the ascending bands at its start, below any label that it would overlap.
export function drawBandLabels(plot, bands) {
  within(plot, (canvas, { left, top, width }, ratio) => {
    const [font, margin] = [`${FONT_PX * ratio}px system-ui, sans-serif`, HALO_PX * ratio];
    Object.assign(canvas, { font, textAlign: "left", textBaseline: "top", fillStyle: color("text"), strokeStyle: color("surface"), lineWidth: margin, lineJoin: "round" });
    const rowEnds = Array(LABEL_ROWS).fill(-Infinity);
    for (const { first, label } of bands.filter((band) => band.last > plot.scales.x.min && band.first < plot.scales.x.max)) {
      const length = canvas.measureText(label).width + 2 * margin;
      const start = Math.max(left, Math.min(plot.valToPos(first, "x", true), left + width - length));
      const row = rowEnds.findIndex((end) => end <= start);
      if (row < 0) continue;
      rowEnds[row] = start + length;
      for (const paint of ["strokeText", "fillText"]) canvas[paint](label, start + margin, top + margin + row * (FONT_PX * ratio + margin));
    }
  });
}

// Draws the alarm thresholds, `limits`: [{side, value, label}]. Each label is on the out-of-range side.
export function drawLimits(plot, limits) {
  within(plot, (canvas, { left, width }, ratio) => {
    canvas.strokeStyle = canvas.fillStyle = color("bad");
    canvas.lineWidth = ratio;
    canvas.setLineDash([DASH_PX * ratio, DASH_PX * ratio]);
    canvas.font = `${FONT_PX * ratio}px system-ui, sans-serif`;
    canvas.textAlign = "left";
    canvas.textBaseline = "middle";
    for (const { side, value, label } of limits) {
      const y = Math.round(plot.valToPos(value, "y", true)) + 0.5;
      canvas.beginPath();
      canvas.moveTo(left, y);
      canvas.lineTo(left + width, y);
      canvas.stroke();
      const distance = (FONT_PX / 2 + 2) * ratio;
      canvas.fillText(label, left + DASH_PX * ratio, side === "above" ? y - distance : y + distance);
    }
  });
}

// Makes the bars of partial steps pale. `partial` has a Set for each series, with the first seconds of those steps.
export function drawPartialBars(plot, stepSeconds, partial) {
  within(plot, (canvas) => {
    Object.assign(canvas, { fillStyle: color("surface"), globalAlpha: PARTIAL_OPACITY });
    partial.forEach((starts, place) => {
      for (const rectangle of barRectangles(plot, stepSeconds, place, (start) => starts.has(start))) canvas.fillRect(...rectangle);
    });
  });
}

// Returns {text, middle, top} of each bar, in the pixels of the canvas.
function barLabels(plot, stepSeconds, partial, mark) {
  const [times, ...lines] = plot.data;
  return lines.flatMap((values, place) => values.flatMap((value, at) => {
    if (typeof value !== "number") return [];
    const [left, right] = barEdges(times[at], stepSeconds, place, lines.length);
    const text = `${withMark(BAR_VALUE.format(value), mark)}${partial[place].has(times[at]) ? "*" : ""}`;
    return { text, middle: plot.valToPos((left + right) / 2, "x", true), top: plot.valToPos(Math.max(0, value), "y", true) };
  }));
}

// The distance between neighbouring bars, in the pixels of the canvas.
function barPitch(plot, stepSeconds) {
  const count = plot.data.length - 1;
  const [left, right] = count > 1 ? barEdges(0, stepSeconds, 0, count) : [0, stepSeconds];
  return plot.valToPos(right, "x", true) - plot.valToPos(left, "x", true);
}

// Writes each bar's value above it, because a phone has no pointer for the tooltip. On narrow bars, the values stand upright.
export function drawBarValues(plot, stepSeconds, partial, mark) {
  within(plot, (canvas, { top: ceiling }, ratio) => {
    const pitch = barPitch(plot, stepSeconds);
    if (!(pitch >= LEAST_FONT_PX * ratio)) return; // a chart without data has no scale
    const labels = barLabels(plot, stepSeconds, partial, mark);
    const fontPx = Math.min(FONT_PX * ratio, pitch);
    canvas.font = `${fontPx}px system-ui, sans-serif`;
    const isUpright = labels.some(({ text }) => canvas.measureText(text).width > pitch - HALO_PX * ratio);
    Object.assign(canvas, { fillStyle: color("text"), strokeStyle: color("surface"), lineWidth: HALO_PX * ratio, lineJoin: "round" });
    Object.assign(canvas, isUpright ? { textAlign: "left", textBaseline: "middle" } : { textAlign: "center", textBaseline: "bottom" });
    for (const { text, middle, top } of labels) {
      const height = isUpright ? canvas.measureText(text).width : fontPx;
      canvas.save();
      canvas.translate(middle, Math.max(top - 2 * ratio, ceiling + height));
      if (isUpright) canvas.rotate(-Math.PI / 2);
      canvas.strokeText(text, 0, 0);
      canvas.fillText(text, 0, 0);
      canvas.restore();
    }
  });
}
