// Charts: uPlot with the colours of the page, the size of its box, and the values under the pointer.
/* global uPlot */

import { color, h, show } from "./dom.js";
import { rate, stateName, tickLabels, time, withMark } from "./format.js";
import { drawLanes } from "./lanes.js";
import { drawBandLabels, drawBands, drawBarValues, drawLimits, drawPartialBars, within } from "./marks.js";
import { bars } from "./shapes.js";
import { sharesTip } from "./shares.js";
import { drawUnknown, highestStack, unknownText } from "./unknown.js";
import { OWN_ZONE, exactText, shortText } from "./zone.js";

const FONT = "12px system-ui, sans-serif";
const DIGIT_PX = 7.5;
const DATE = "{YYYY}-{MM}-{DD}";
const MAX_DOTS = 200; // with more points, dots would hide the line
const DOT_PX = 4;
const NULL_EXPAND = 2; // a uPlot.join mode: a gap in one line also covers the other lines' timestamps within it
const LIMIT_PADDING = 0.15; // padding for threshold labels at each end of the axis, as a share of its range
const MIN_DRAG_PX = 8; // a shorter drag counts as a click
const MAX_STATE_CHARS = 14; // axis labels are cut to this length; the tooltip has the whole text
const SHIFT_SECONDS = [8 * 3600, 12 * 3600];
const LANE_LABEL_PX = 14; // if lanes are narrower than this, only some get a label

// For uPlot: [seconds between two labels, label, what to add in a new year, month, day, hour, minute, second, mode].
function timeLabels(withDates) {
  const date = withDates ? `\n${DATE}` : null;
  const times = [[60, "{HH}:{mm}"], [1, "{HH}:{mm}:{ss}"], [0.001, "{HH}:{mm}:{ss}.{fff}"]];
  return [[86_400, DATE, null, null, null, null, null, null, 1], ...times.map((label) => [...label, date, date, date, null, null, null, 1])];
}

// The lines share one list of times. A line has `undefined` at the times of the others, and `null` in an outage.
const isPoint = (value) => typeof value === "number";

// Returns the index of the point nearest to the time `at`, searching from `near`. With `holds`, prefers the point
// before `at`.
function nearestPoint({ data }, line, near, at, holds) {
  const [times, values] = [data[0], data[line]];
  let [before, after] = [near, near];
  while (before >= 0 && (!isPoint(values[before]) || (holds && times[before] > at))) before -= 1;
  while (after < times.length && !isPoint(values[after])) after += 1;
  if (before < 0) return after < times.length ? after : null;
  if (holds) return before;
  return after < times.length && times[after] - at < at - times[before] ? after : before;
}

// Whether a line has a gap at the time `at`. `near` is the index of the nearest time.
function isInGap({ data }, line, near, at) {
  let before = near;
  while (before >= 0 && (data[line][before] === undefined || data[0][before] > at)) before -= 1;
  return data[line][before] === null;
}

// Returns the indexes of the points that get a dot: all of them up to MAX_DOTS, otherwise only isolated points.
function dots({ data }, line) {
  const values = data[line];
  const own = [...values.keys()].filter((at) => values[at] !== undefined);
  const isAlone = (place) => !isPoint(values[own[place - 1]]) && !isPoint(values[own[place + 1]]);
  return own.filter((at, place) => isPoint(values[at]) && (own.length <= MAX_DOTS || isAlone(place)));
}

// Returns the indexes of the points of a held line whose pieces between two gaps are too short to be seen.
function shortPieces(plot, line) {
  const [times, values] = [plot.data[0], plot.data[line]];
  const pieces = [[]];
  values.forEach((value, at) => {
    if (value === null) pieces.push([]);
    else if (isPoint(value)) pieces.at(-1).push(at);
  });
  const widthOf = (piece) => plot.valToPos(times[piece.at(-1)], "x") - plot.valToPos(times[piece[0]], "x");
  return pieces.filter((piece) => piece.length && widthOf(piece) < DOT_PX).flat();
}

// Puts the tooltip above the pointer, within the chart's width and on the screen. It may cover the axes.
function placeTip(box, { root, over }, left, top) {
  box.style.maxWidth = `${root.clientWidth}px`;
  const [whole, area] = [root, over].map((element) => element.getBoundingClientRect());
  const lastLeft = Math.max(whole.left - area.left, area.width - box.offsetWidth);
  const lastTop = innerHeight - area.top - box.offsetHeight;
  box.style.left = `${Math.min(left + 10, lastLeft)}px`;
  box.style.top = `${Math.max(-area.top, Math.min(lastTop, Math.max(0, top - box.offsetHeight - 6)))}px`;
}

function tip(colors, text) {
  const box = h("div", { class: "tip", hidden: true });
  return {
    hooks: {
      init: (plot) => plot.over.append(box),
      setCursor: (plot) => {
        const { idxs, left, top } = plot.cursor;
        const rows = colors.map((name, line) => {
          const at = idxs?.[line + 1];
          const words = text(line, plot.data[0][at], plot.data[line + 1][at], plot.posToVal(left, "x"));
          return words && h("div", {}, colors.length > 1 ? h("i", { class: `swatch ${name}` }) : null, words);
        });
        box.hidden = left < 0 || !rows.some(Boolean);
        if (box.hidden) return;
        show(box, rows);
        placeTip(box, plot, left, top);
      },
    },
  };
}

function zoom(onZoom) {
  const setSelect = (plot) => {
    const { left, width } = plot.select;
    plot.setSelect({ left: 0, width: 0 }, false);
    if (width >= MIN_DRAG_PX) onZoom(plot.posToVal(left, "x"), plot.posToVal(left + width, "x"));
  };
  return { hooks: { setSelect } };
}

// Returns a range for the value axis that includes the alarm thresholds.
function valueRange(min, max, limits) {
  const values = [min, max, ...limits.map(({ value }) => value)].filter(isPoint);
  return values.length ? uPlot.rangeNum(Math.min(...values), Math.max(...values), limits.length ? LIMIT_PADDING : 0.1, true) : [0, 1];
}

// What depends on the kind of a chart: the `range` and the `axis` of its values, its `timeAxis`, the `timeText` of its tooltip, and
// uPlot's `series`.
function lineLook({ seconds, holds, directions, limits, zone }) {
  return {
    range: (_, min, max) => (seconds ? [0, max * 1.12 || 1] : valueRange(min, max, limits)),
    timeText: seconds ? (ms) => time(ms).slice(0, 8) : (ms) => exactText(ms, zone),
    series: (stroke, line) => ({
      stroke,
      ...(holds[line] ? { paths: uPlot.paths.stepped({ align: 1 }) } : {}),
      width: 1.75,
      fill: seconds ? `${stroke}22` : undefined,
      points: { show: false, filter: seconds ? undefined : holds[line] ? shortPieces : dots, size: DOT_PX, fill: stroke },
      // A line from 359° to 1° would cross the whole chart.
      ...(directions[line] ? { paths: () => null, points: { show: true, size: DOT_PX, fill: stroke } } : {}),
    }),
  };
}

// Returns the starts of the bars, about `spacing` seconds apart. Labels at round hours would suggest other shifts.
function shiftTicks({ data: [times] }, _axis, _first, _last, spacing) {
  const leastGap = spacing - 3600; // a clock change shortens a shift
  const ticks = [];
  for (const start of times) {
    if (!ticks.length || start - ticks.at(-1) >= leastGap) ticks.push(start);
  }
  return ticks;
}

function barLook({ barSeconds, zone }) {
  return {
    timeAxis: SHIFT_SECONDS.includes(barSeconds) ? { splits: shiftTicks, space: 80 } : {},
    range: (_, min, max) => (min || max ? [Math.min(0, min) * 1.1, Math.max(0, max) * 1.1] : [0, 1]),
    timeText: (ms) => shortText(ms, zone),
    series: (fill) => ({ fill, width: 0, paths: bars(barSeconds), points: { show: false } }),
  };
}

function stateLook({ states, zone }) {
  const label = (text = "") => (text.length > MAX_STATE_CHARS ? `${text.slice(0, MAX_STATE_CHARS - 1)}\u2026` : text).replace(/\s/g, " ");
  return {
    range: () => [-0.5, states.length - 0.5],
    timeText: (ms) => exactText(ms, zone),
    axis: { space: LANE_LABEL_PX, incrs: [1, 2, 5, 10, 20, 50, 100, 200], values: (_, splits) => splits.map((lane) => label(stateName(states[lane]))) },
    series: () => ({ paths: () => null, points: { show: false } }),
  };
}

function lookOf(settings) {
  if (settings.states) return stateLook(settings);
  return settings.barSeconds ? barLook(settings) : lineLook(settings);
}

export class Chart {
  // A line for each of `colors`, which the tooltip calls by its `labels`. With `seconds` it shows a rate over at most that time, otherwise readings with their dates.
  // `onZoom` gets the first and the last second that the pointer was dragged over. `holds` tells for each line whether
  // it is drawn as steps. `limits` are those of `drawLimits`. With `barSeconds`, each point is the bar of a step of that length.
  // `stepSeconds` is the length of the steps whose unknown time `set` gets.
  // With `states`, each value is the index of one of these texts. `directions` tells for each line whether only its points are drawn.
  // Times are shown in `zone`, and numbers with the decimal `mark`.
  constructor(box, { colors, labels, seconds = 0, format = rate, onZoom = null, holds = [], directions = [], limits = [], barSeconds = 0, stepSeconds = 0, states = null, zone = OWN_ZONE, mark = "." }) {
    this.box = box;
    this.settings = { colors, labels, seconds, format, onZoom, holds, directions, limits, barSeconds, stepSeconds, states, zone, mark };
    this.bands = [];
    this.corrections = [];
    this.details = [];
    this.data = [[], ...colors.map(() => [])];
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
    const { colors, seconds, onZoom, holds, barSeconds, stepSeconds, states, zone, mark } = this.settings;
    const look = lookOf(this.settings);
    const hasLines = !barSeconds && !states;
    const axis = { stroke: color("muted"), font: FONT, ticks: { show: false } };
    const grid = { stroke: color("line"), width: 1 };
    const x = {
      range: ({ data: [times] }, min, max) => {
        if (!times.length) return [min, max];
        const [first, last] = [times[0], times.at(-1)]; // with a single time, uPlot would show a whole day
        return this.range ?? [Math.max(last - seconds, Math.min(first, last - 60)), last];
      },
    };
    const labelWidth = (_, ticks) => Math.max(52, ...(ticks ?? []).map((label) => 12 + DIGIT_PX * label.length));
    const pointAt = (plot, line, near, at) => {
      if (holds[line - 1] && isInGap(plot, line, near, at)) return null;
      return nearestPoint(plot, line, near, at, holds[line - 1] || !hasLines);
    };
    const unknown = () => this.details.map((line) => line.unknown);
    const range = (plot, min, max) => look.range(plot, min, barSeconds ? Math.max(max, highestStack(unknown())) : max);
    const drawBehind = (plot) => {
      drawBands(plot, [...this.corrections, ...this.bands]);
      within(plot, () => drawUnknown(plot, unknown(), { colors, stepSeconds, hasBars: barSeconds > 0 }));
    };
    const options = {
      ...this.size(),
      padding: [8, seconds ? 30 : 36, 0, 0], // half of the widest time label fits on the right
      cursor: { y: false, drag: { setScale: false, x: Boolean(onZoom) }, points: { size: hasLines ? 7 : 0 }, dataIdx: pointAt },
      legend: { show: false },
      ...(zone !== OWN_ZONE && { tzDate: (second) => uPlot.tzDate(new Date(second * 1000), zone) }),
      scales: { x, y: { range } },
      axes: [
        { ...axis, grid: { show: false }, size: seconds ? 26 : 42, space: seconds ? 70 : 84, values: timeLabels(!seconds), ...look.timeAxis },
        { ...axis, grid, size: labelWidth, values: (_, splits) => tickLabels(splits).map((label) => withMark(label, mark)), ...look.axis },
      ],
      series: [{}, ...colors.map(color).map(look.series)],
      hooks: { drawClear: [drawBehind], draw: [(plot) => this.drawOver(plot)] },
      plugins: [tip(colors, (...point) => this.tipText(look, ...point)), ...(onZoom ? [zoom(onZoom)] : [])],
    };
    this.plot = new uPlot(options, this.data, this.box);
  }

  drawOver(plot) {
    const { colors, limits, barSeconds, states, mark } = this.settings;
    if (barSeconds) {
      const partial = this.details.map((line) => line.partial);
      drawPartialBars(plot, barSeconds, partial);
      drawBarValues(plot, barSeconds, partial, mark);
    } else if (states) {
      drawLanes(plot, this.details[0]?.spans ?? [], colors[0]);
    } else {
      drawLimits(plot, limits);
    }
    drawBandLabels(plot, this.corrections);
  }

  // Returns the tooltip of a line's point at the second `at`, or "" for none. The pointer is at the second `pointerAt`.
  tipText(look, line, at, value, pointerAt) {
    const { labels, format, zone, mark } = this.settings;
    const { unknown, partial, since, shares } = this.details[line] ?? {};
    if (shares) return sharesTip(shares, pointerAt * 1000, zone, mark);
    if (!isPoint(value)) return "";
    const when = since?.has(at) ? `since ${look.timeText(since.get(at))}` : look.timeText(Math.round(at * 1000));
    const remarks = [partial?.has(at) && "partial step", unknown?.has(at) && unknownText(unknown.get(at).ms, mark)];
    return [`${when}   ${labels[line]}: ${format(value)}`, ...remarks].filter(Boolean).join(", ");
  }

  // `lines`: [ascending seconds, values] of each. `range`: the first and the last second to show, unless it shows a rate.
  // `details` has for each line:
  //   unknown   its `unknownSteps`
  //   partial   a Set with the first seconds of its partial steps
  //   since     a Map from the second of each point that only continues a value to the ms of that value's reading
  //   spans     what `drawLanes` draws, for states
  //   shares    the `shares` of downsampled states
  // `corrections` are bands with a `label`; see `drawBands`.
  set(lines, range = null, details = [], corrections = []) {
    this.corrections = corrections;
    this.details = details;
    this.range = range;
    this.data = lines.length > 1 ? uPlot.join(lines, lines.map(() => [0, NULL_EXPAND])) : lines[0];
    this.plot.setData(this.data);
  }

  // Shades the alarm periods. See `drawBands` for the format.
  setBands(bands) {
    if (!bands.length && !this.bands.length) return;
    this.bands = bands;
    this.plot.redraw(false);
  }

  close() {
    this.sizes.disconnect();
    this.dark.removeEventListener("change", this.build);
    this.plot.destroy();
  }
}
