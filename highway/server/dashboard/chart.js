// Charts: uPlot with the colours of the page, the size of its box, and the value under the pointer.
/* global uPlot */

import { color } from "./dom.js";
import { day, rate, time } from "./format.js";

const FONT = "12px system-ui, sans-serif";
const DATE = "{YYYY}-{MM}-{DD}";
const MAX_DOTS = 200; // more would hide the line

// For uPlot: [seconds between two labels, label, what to add in a new year, month, day, hour, minute, second, mode].
function timeLabels(withDates) {
  const date = withDates ? `\n${DATE}` : null;
  const times = [[60, "{HH}:{mm}"], [1, "{HH}:{mm}:{ss}"], [0.001, "{HH}:{mm}:{ss}.{fff}"]];
  return [[86_400, DATE, null, null, null, null, null, null, 1], ...times.map((label) => [...label, date, date, date, null, null, null, 1])];
}

function tip(text) {
  const box = document.createElement("div");
  box.className = "tip";
  box.hidden = true;
  return {
    hooks: {
      init: (plot) => plot.over.append(box),
      setCursor: (plot) => {
        const { idx, left, top } = plot.cursor;
        const value = idx === null || idx === undefined ? null : plot.data[1][idx];
        box.hidden = value === null || value === undefined || left < 0;
        if (box.hidden) return;
        box.textContent = text(plot.data[0][idx], value);
        box.style.left = `${Math.min(left + 10, plot.over.clientWidth - box.offsetWidth)}px`;
        box.style.top = `${Math.max(0, top - 28)}px`;
      },
    },
  };
}

export class Chart {
  constructor(box, { stroke, seconds = 0, points = false, format = rate }) {
    this.box = box;
    this.settings = { stroke, seconds, points, format };
    this.data = [[], []];
    this.build = this.build.bind(this);
    this.sizes = new ResizeObserver(() => this.plot && this.plot.setSize(this.size()));
    this.sizes.observe(box);
    this.dark = matchMedia("(prefers-color-scheme: dark)");
    this.dark.addEventListener("change", this.build);
    this.build();
  }

  size() {
    return { width: Math.max(120, this.box.clientWidth), height: Math.max(80, this.box.clientHeight) };
  }

  build() {
    if (this.plot) this.plot.destroy();
    const { stroke, seconds, points, format } = this.settings;
    const line = color(stroke);
    const axis = { stroke: color("muted"), font: FONT, ticks: { show: false } };
    const grid = { stroke: color("line"), width: 1 };
    const x = {
      range: ({ data: [times] }, min, max) => {
        if (!times.length) return [min, max];
        const [first, last] = [times[0], times.at(-1)]; // with a single time, uPlot would show a whole day
        if (this.range) return [this.range[0], Math.max(last, this.range[1])];
        if (seconds) return [Math.max(last - seconds, Math.min(first, last - 60)), last];
        return last - first < 1 ? [first - 1, last + 1] : [first, last];
      },
    };
    const y = seconds ? { range: (_, __, max) => [0, max * 1.12 || 1] } : {};
    const options = {
      ...this.size(),
      padding: [8, points ? 44 : 30, 0, 0], // half of the widest time label fits on the right
      cursor: { y: false, drag: { setScale: false, x: false }, points: { size: 7 } },
      legend: { show: false },
      scales: { x, y },
      axes: [
        { ...axis, grid: { show: false }, size: points ? 42 : 26, space: points ? 96 : 70, values: timeLabels(points) },
        { ...axis, grid, size: 52, values: (_, splits) => splits.map((value) => format(value)) },
      ],
      series: [{}, { stroke: line, width: 1.75, fill: seconds ? `${line}22` : undefined, points: { show: ({ data: [times] }) => points && times.length <= MAX_DOTS, size: 4, fill: line } }],
      plugins: [tip((at, value) => `${points ? day(at * 1000) : time(at * 1000).slice(0, 8)}   ${format(value)}`)],
    };
    this.plot = new uPlot(options, this.data, this.box);
  }

  // `range`: the first and the last second to show; by default those of the data.
  set(times, values, range = null) {
    this.range = range;
    this.data = [times, values];
    this.plot.setData(this.data);
  }

  close() {
    this.sizes.disconnect();
    this.dark.removeEventListener("change", this.build);
    this.plot.destroy();
  }
}
