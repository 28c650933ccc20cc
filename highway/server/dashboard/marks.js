// What a chart draws beside its lines: the limits of alarms, a band for the time of each alarm, and the values of bars.

import { color } from "./dom.js";
import { barEdges } from "./shapes.js";

const FONT_PX = 12;
const DASH_PX = 6;
const LEAST_BAND_PX = 2; // a short alarm stays visible in the chart of a year
const BAND_OPACITY = 0.14;
const BAR_VALUE = new Intl.NumberFormat("en-US", { maximumFractionDigits: 2, maximumSignificantDigits: 2, roundingPriority: "morePrecision" });

// Calls `paint` with the canvas clipped to the plot area, and with the pixel ratio for high-DPI screens.
function within(plot, paint) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
  ctx.clip();
  paint(ctx, bbox, devicePixelRatio);
  ctx.restore();
}

// `bands`: [{first, last, color}], in seconds.
export function drawBands(plot, bands) {
  within(plot, (canvas, { top, height }, ratio) => {
    canvas.globalAlpha = BAND_OPACITY;
    for (const band of bands) {
      const [left, right] = [band.first, band.last].map((second) => plot.valToPos(second, "x", true));
      canvas.fillStyle = color(band.color);
      canvas.fillRect(left, top, Math.max(LEAST_BAND_PX * ratio, right - left), height);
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

// Writes each bar's value above it, if all of them fit. A phone has no pointer for the tooltip.
export function drawBarValues(plot, stepSeconds) {
  const [times, ...lines] = plot.data;
  within(plot, (canvas, { top }, ratio) => {
    canvas.fillStyle = color("text");
    canvas.font = `${FONT_PX * ratio}px system-ui, sans-serif`;
    canvas.textAlign = "center";
    canvas.textBaseline = "bottom";
    const labels = [];
    for (const [place, values] of lines.entries()) {
      for (const [at, value] of values.entries()) {
        if (typeof value !== "number") continue;
        const [left, right] = barEdges(times[at], stepSeconds, place, lines.length).map((second) => plot.valToPos(second, "x", true));
        const text = BAR_VALUE.format(value);
        if (canvas.measureText(text).width > right - left) return;
        const barTop = plot.valToPos(Math.max(0, value), "y", true);
        labels.push([text, (left + right) / 2, Math.max(barTop - ratio, top + FONT_PX * ratio)]);
      }
    }
    for (const label of labels) canvas.fillText(...label);
  });
}
