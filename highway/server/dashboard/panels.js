// Draws the series of a history: one panel for each unit, so that a temperature isn't flattened by a pressure.

import { Chart } from "./chart.js";
import { h, put, show } from "./dom.js";
import { fieldName, reading, rounded, roundedText } from "./format.js";
import { outages, outagesOfSteps, thinningMs } from "./outages.js";

export const POINTS = 2000; // of a series: two for each pixel
const NUDGE_S = 1e-6; // uPlot keeps one value for each time

// [seconds, values], with a null in each outage.
function lineOf({ points, messages, missing, unconverted }, stepMs) {
  const times = points.map(({ time }) => time);
  const readings = messages - missing - unconverted;
  const isThinned = points.length < readings;
  const breaks = stepMs ? outagesOfSteps(times, stepMs, readings) : outages(times, isThinned ? thinningMs(times, POINTS) : 0);
  const seconds = [];
  const values = [];
  points.forEach(({ time, value }, at) => {
    if (breaks[at]) {
      seconds.push((times[at - 1] + time) / 2000);
      values.push(null);
    }
    seconds.push(Math.max(time / 1000, (seconds.at(-1) ?? -1) + NUDGE_S));
    values.push(value);
  });
  return [seconds, values];
}

// [seconds, values] of a sensor that reports only changes: from the start of the range to its end, and never into the future.
function heldLineOf({ points, held }, [firstMs, lastMs]) {
  const changes = held === undefined || points[0]?.time <= firstMs ? points : [{ time: firstMs, value: held }, ...points];
  const end = { time: Math.min(lastMs, Date.now()), value: changes.at(-1).value };
  const seconds = [];
  for (const { time } of [...changes, end]) seconds.push(Math.max(time / 1000, (seconds.at(-1) ?? -1) + NUDGE_S));
  return [seconds, [...changes, end].map(({ value }) => value)];
}

// The limits of the series of a panel, each once.
function limitsOf(group) {
  const all = group.flatMap(({ limits, unit }) => Object.entries(limits).map(([side, value]) => (
    { side, value, label: ["alarm", side, rounded(value), unit].filter(Boolean).join(" ") })));
  return [...new Map(all.map((limit) => [limit.label, limit])).values()];
}

// A wrong value is red. A time without values is yellow, and silence concerns every field.
function bandsOf(group, alarms) {
  const concerns = (alarm) => group.some(({ topic, field }) => topic === alarm.topic && [field, null].includes(alarm.field));
  return alarms.filter(concerns).map(({ no_data: noData, since_ms: since, until_ms: until }) => (
    { first: since / 1000, last: (until ?? Date.now()) / 1000, color: noData ? "warn" : "bad" }));
}

function legendEntry({ label, color, last, unit }, isFirst) {
  return h("span", {}, h("i", { class: `swatch ${color}` }), h("span", {}, label),
    h("b", { id: isFirst ? "last-value" : null, title: "The last reading in this range" }, roundedText(last ?? "")), unit ? h("span", { class: "muted" }, unit) : null);
}

// Names a series by what tells it from the others.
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
  set(series, range, stepMs, why) {
    const groups = new Map();
    const drawn = series.filter(({ points, held }) => points.length || held !== undefined);
    for (const one of drawn) {
      const key = one.unit ? `unit ${one.unit}` : `field ${one.field}`;
      groups.set(key, [...(groups.get(key) ?? []), one]);
    }
    this.arrange([...groups.values()]);
    put(this.empty, why);
    [...groups.values()].forEach((group, at) => {
      const { legend, chart } = this.panels[at];
      this.panels[at].group = group;
      show(legend, group.map((one) => legendEntry(one, one === drawn[0])));
      chart.set(group.map((one) => (one.only_changes ? heldLineOf(one, range) : lineOf(one, stepMs))), range.map((ms) => ms / 1000));
    });
  }

  // `alarms`: open and past ones, as the broker lists them.
  setAlarms(alarms) {
    for (const { chart, group } of this.panels) chart.setBands(bandsOf(group, alarms));
  }

  // Makes new charts only if the series have changed, so that a refresh doesn't interrupt the pointer.
  arrange(groups) {
    const layout = JSON.stringify(groups.map((group) => group.map((one) => [one.color, one.label, one.only_changes, one.limits])));
    if (layout === this.layout) return;
    this.close();
    this.layout = layout;
    show(this.element, groups.length ? [] : this.empty);
    this.panels = groups.map((group) => {
      const legend = h("div", { class: "legend" });
      const limits = limitsOf(group);
      const labels = [...group, ...limits].map(({ label }) => label);
      const box = h("div", { class: groups.length > 1 ? "plot low" : "plot", role: "img", "aria-label": `Chart of ${labels.join(", ")}` });
      this.element.append(legend, box);
      const onZoom = (first, last) => this.onZoom(first * 1000, last * 1000);
      const [colors, holds] = [group.map(({ color }) => color), group.map((one) => one.only_changes)];
      return { legend, chart: new Chart(box, { colors, holds, limits, format: reading, onZoom }) };
    });
  }

  close() {
    for (const { chart } of this.panels) chart.close();
    this.panels = [];
  }
}
