// Draws the series of a history: one panel for each unit, so that a temperature isn't flattened by a pressure.
// Each text or boolean field has a panel of its own.

import { Chart } from "./chart.js";
import { nowMs } from "./clock.js";
import { badPeriods, correctionBands, crossesBad } from "./corrections.js";
import { h, put, show } from "./dom.js";
import { fieldName, isTemperature, reading, rounded, roundedText, stateName, withMark } from "./format.js";
import { heldPoints } from "./held.js";
import { spansOf } from "./lanes.js";
import { BAR_VALUE } from "./marks.js";
import { outagesOf } from "./outages.js";
import { partialSteps, whyPartial } from "./partial.js";
import { BARS_END } from "./shapes.js";
import { unknownEntry, unknownSteps } from "./unknown.js";

const FEW_STATES = 5; // up to this many states fit into a low panel
const NUDGE_S = 1e-6; // separates equal timestamps, because uPlot keeps one value for each time

// [seconds, values], with a null in each outage and each period that is marked bad.
function lineOf(one, stepMs) {
  const { points } = one;
  const breaks = outagesOf(one, stepMs);
  const seconds = [];
  const values = [];
  points.forEach(({ time, value }, at) => {
    if (breaks[at] || crossesBad(one, points[at - 1]?.time, time)) {
      seconds.push((points[at - 1].time + time) / 2000);
      values.push(null);
    }
    seconds.push(Math.max(time / 1000, (seconds.at(-1) ?? -1) + NUDGE_S));
    values.push(value);
  });
  return [seconds, values];
}

// [seconds, values, since] of a sensor that reports only changes: from the start of the range to its end, and never into
// the future. `Chart.set` explains `since`.
function heldLineOf(one, [firstMs, lastMs]) {
  const points = heldPoints(one, firstMs, Math.min(lastMs, nowMs()));
  const seconds = [];
  for (const { time } of points) seconds.push(Math.max(time / 1000, (seconds.at(-1) ?? -1) + NUDGE_S));
  const since = new Map(points.flatMap(({ sinceMs }, at) => (sinceMs === undefined ? [] : [[seconds[at], sinceMs]])));
  return [seconds, points.map(({ value }) => value), since];
}

// The texts of a series of states, in the order of their lanes; null for numbers.
function statesOf({ isState, points, held, shares = [] }) {
  if (!isState) return null;
  const texts = new Set([held, ...points.map(({ value }) => value), ...shares.map(({ text }) => text)]);
  texts.delete(undefined);
  return [...texts].sort(new Intl.Collator("en", { numeric: true }).compare);
}

// [seconds, values] with a null for each step that is wholly unknown, so that the chart has a place for that step.
// A line also gets a null just inside each period that is marked bad.
function stepsOf(one) {
  const { points, unknown = [] } = one;
  const breaks = one.isTotal ? [] : badPeriods(one).map(({ fromMs }) => fromMs + 1);
  if (!unknown.length && !breaks.length) return [points.map(({ time }) => time / 1000), points.map(({ value }) => value)];
  const values = new Map(points.map(({ time, value }) => [time, value]));
  const times = [...new Set([...unknown.map(({ time }) => time), ...values.keys(), ...breaks])].sort((earlier, later) => earlier - later);
  return [times.map((time) => time / 1000), times.map((time) => values.get(time) ?? null)];
}

// Returns the `line` and the `details` of any series, as `Chart.set` takes them. A state is represented by its lane index.
function dataOf(one, range, stepMs) {
  const details = { unknown: unknownSteps(one), partial: new Set(partialSteps(one).map((start) => start / 1000)) };
  if (one.isTotal || one.unknown) return { line: stepsOf(one), details };
  const [seconds, values, since] = one.only_changes ? heldLineOf(one, range) : lineOf(one, stepMs);
  if (!one.isState) return { line: [seconds, values], details: { ...details, since } };
  const lanes = new Map(statesOf(one).map((text, lane) => [text, lane]));
  const line = [seconds, values.map((text) => lanes.get(text) ?? null)];
  const spanOf = ({ text, fromMs, untilMs, ms }) => ({ lane: lanes.get(text), first: fromMs / 1000, last: untilMs / 1000, share: ms / (untilMs - fromMs) });
  return { line, details: { ...details, since, shares: one.shares, spans: one.shares?.map(spanOf) ?? spansOf(line) } };
}

function panelKey({ isState, color, unit, field }) {
  if (isState) return `state ${color}`;
  return unit ? `unit ${unit}` : `field ${field}`;
}

// The limits of the series of a panel, each once.
function limitsOf(group) {
  const all = group.flatMap(({ limits, unit, mark }) => Object.entries(limits).map(([side, value]) => (
    { side, value, label: ["alarm", side, withMark(rounded(value), mark), unit].filter(Boolean).join(" ") })));
  return [...new Map(all.map((limit) => [limit.label, limit])).values()];
}

// Returns a panel's alarm bands: red for out of range, yellow for no data. A silence alarm applies to every field.
function bandsOf(group, alarms) {
  const concerns = (alarm) => group.some(({ topic, field }) => topic === alarm.topic && [field, null].includes(alarm.field));
  return alarms.filter(concerns).map(({ no_data: noData, since_ms: since, until_ms: until }) => (
    { first: since / 1000, last: (until ?? nowMs()) / 1000, color: noData ? "warn" : "bad" }));
}

// Returns the function that formats the value under the pointer.
function tipFormat({ unit, isHours, mark }, limits, states) {
  if (states) return (lane) => stateName(states[lane]);
  const thresholds = limits.map(({ value }) => value);
  const format = isTemperature(unit) ? (value) => rounded(value, { unit, thresholds }) : reading;
  return (value) => withMark(isHours ? BAR_VALUE.format(value) : format(value), mark);
}

function totalOf({ points, mark }, isPartial) {
  const total = points.reduce((sum, { value }) => sum + value, 0);
  return [
    isPartial ? h("span", { class: "warned" }, "partial total") : h("span", { class: "muted" }, "total"),
    h("b", { class: "total", title: "The sum of the bars" }, points.length ? withMark(BAR_VALUE.format(total), mark) : "\u2013"),
  ];
}

function lastValueOf({ last, unit, limits, isState, mark }, isFirst) {
  const text = isState ? stateName(last) : withMark(roundedText(last ?? "", { unit, thresholds: Object.values(limits) }), mark);
  return h("b", { id: isFirst ? "last-value" : null, title: "The last reading in this range" }, text);
}

// `lack` says why the total is partial, if it is.
function legendEntry(one, isFirst, lack) {
  return h("span", {}, h("i", { class: `swatch ${one.color}` }), h("span", {}, one.label),
    one.isTotal ? totalOf(one, Boolean(lack)) : lastValueOf(one, isFirst), one.unit ? h("span", { class: "muted" }, one.unit) : null,
    lack ? h("span", { class: "warned" }, lack) : null, one.unknown_ms ? unknownEntry(one) : null);
}

export const isDrawn = ({ points, held, unknown_ms: unknownMs }) => points.length > 0 || held !== undefined || unknownMs > 0;

// Gives each series a colour and a label. Labels include the topic only if the chart has other topics than the page's.
export function labelled(series, pageTopic) {
  const hasOthers = series.some(({ topic }) => topic !== pageTopic);
  return series.map((one, at) => ({ ...one, color: `series-${at}`, label: [hasOthers ? one.topic : "", fieldName(one.field)].filter(Boolean).join(" \u00b7 ") }));
}

export class Panels {
  // `onZoom` gets the first and the last ms that were dragged over.
  constructor(onZoom) {
    this.onZoom = onZoom;
    this.panels = [];
    this.layout = "";
    this.empty = h("p", { class: "empty" });
    this.element = h("div", { id: "plot" });
  }

  // `range`: the first and the last ms. `why` is shown if there is no point.
  set(series, range, stepMs, zone, why) {
    const groups = new Map();
    const drawn = series.filter(isDrawn);
    for (const one of drawn) {
      const key = panelKey(one);
      groups.set(key, [...(groups.get(key) ?? []), one]);
    }
    this.arrange([...groups.values()], stepMs, zone);
    // The bar of a step that isn't over reaches beyond the range.
    const lastSteps = drawn.filter(({ isTotal }) => isTotal).flatMap(({ points, unknown = [] }) => [...points.slice(-1), ...unknown.slice(-1)]);
    const barEnds = lastSteps.map(({ time }) => time + BARS_END * stepMs);
    put(this.empty, why);
    [...groups.values()].forEach((group, at) => {
      const { legend, chart } = this.panels[at];
      this.panels[at].group = group;
      show(legend, group.map((one) => legendEntry(one, one === drawn[0], whyPartial(one, stepMs, zone))));
      const lines = group.map((one) => dataOf(one, range, stepMs));
      chart.set(lines.map(({ line }) => line), [range[0] / 1000, Math.max(range[1], ...barEnds) / 1000], lines.map(({ details }) => details), correctionBands(group));
    });
  }

  // `alarms`: open and past ones, as the broker lists them.
  setAlarms(alarms) {
    for (const { chart, group } of this.panels) chart.setBands(bandsOf(group, alarms));
  }

  // Makes new charts only if the series have changed, so that a refresh doesn't interrupt the pointer.
  arrange(groups, stepMs, zone) {
    const layout = JSON.stringify(groups.map((group) => group.map((one) => [one.color, one.label, one.only_changes, one.circular, one.limits, one.isTotal, one.isHours, one.mark, stepMs, zone, statesOf(one)])));
    if (layout === this.layout) return;
    this.close();
    this.layout = layout;
    show(this.element, groups.length ? [] : this.empty);
    this.panels = groups.map((group) => {
      const legend = h("div", { class: "legend" });
      const limits = limitsOf(group);
      const states = statesOf(group[0]);
      const barSeconds = group[0].isTotal ? stepMs / 1000 : 0;
      const labels = [...group, ...limits].map(({ label }) => label);
      const isLow = groups.length > 1 || states?.length <= FEW_STATES;
      const box = h("div", { class: isLow ? "plot low" : "plot", role: "img", "aria-label": `Chart of ${labels.join(", ")}` });
      this.element.append(legend, box);
      const onZoom = (first, last) => this.onZoom(first * 1000, last * 1000);
      const [colors, holds] = [group.map(({ color }) => color), group.map((one) => one.only_changes)];
      const directions = group.map(({ circular }) => circular);
      return { legend, chart: new Chart(box, { colors, labels: group.map(({ label }) => label), holds, directions, limits, barSeconds, stepSeconds: stepMs / 1000, states, format: tipFormat(group[0], limits, states), onZoom, zone, mark: group[0].mark }) };
    });
  }

  close() {
    for (const { chart } of this.panels) chart.close();
    this.panels = [];
  }
}
