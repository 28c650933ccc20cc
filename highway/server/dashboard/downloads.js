// The downloads of a chart: a list of its readings, and a table with a row for each step and a column for each series.
// Both include all series and points, even those that the chart omits.

import { get, withQuery } from "./api.js";
import { leftOutOf } from "./captions.js";
import { nowMs } from "./clock.js";
import { download, toCsv, toTable } from "./csv.js";
import { h, put } from "./dom.js";
import { hasWildcard } from "./filters.js";
import { number } from "./format.js";
import { adviceForText } from "./held.js";
import { isDrawn } from "./panels.js";
import { partialStepsNote, partialTotalsNote } from "./partial.js";
import { aggregateName } from "./steps.js";
import { decimalMarkOf, localText } from "./zone.js";

const DAY_MS = 86_400_000;
const MAX_NAMED = 10; // series that a note lists
const DECIMAL_MARKS = [[".", "point: 1.5"], [",", "comma: 1,5"]];

// Returns the table's columns. Wildcard matches without the field are omitted; an explicitly named topic is always
// included.
function columnsOf({ view, series }) {
  const isFirst = ({ topic, field }, at) => view.series.findIndex((one) => one.topic === topic && one.field === field) === at;
  const lacksColumn = ({ topic }) => !hasWildcard(topic) && !series.some((one) => one.topic === topic);
  const belongs = (one) => isDrawn(one) || one.missing < one.messages || view.series.some(({ topic }) => topic === one.topic);
  return [...series.filter(belongs), ...view.series.filter(isFirst).filter(lacksColumn).map((one) => ({ ...one, points: [] }))];
}

// The start of each step up to now, with or without readings, and of later steps that have readings.
async function rowsOf({ view, series, zone, fromMs, untilMs }) {
  const query = { from: `@${Math.max(0, fromMs)}`, until: `@${Math.min(untilMs, nowMs())}`, step: view.step, time_zone: zone, day_start: view.day_start };
  const { starts } = await get(withQuery("steps", query));
  const withReadings = series.flatMap(({ points }) => points.map(({ time }) => time));
  return [...new Set([...starts, ...withReadings])].sort((one, other) => one - other);
}

// The files have no column for resets, and may hold series that the chart omits, so the page names those series.
function resetsNote(series) {
  const affected = series.filter(({ resets }) => resets);
  if (!affected.length) return "";
  const named = affected.slice(0, MAX_NAMED).map(({ topic, field, resets }) => `${number(resets)} in ${topic} \u00b7 ${field}`);
  if (affected.length > MAX_NAMED) named.push(`and some in ${number(affected.length - MAX_NAMED)} more series`);
  return `The downloaded totals assume counter resets: ${named.join(", ")}. If a drop was a faulty reading, its total is too high.`;
}

// Names the series whose readings aren't all in the file.
function leftOutNote(series, view) {
  const affected = series.filter((one) => leftOutOf(one, view));
  const named = affected.slice(0, MAX_NAMED).map((one) => `${one.topic} \u00b7 ${one.field}: ${leftOutOf(one, view)}`);
  if (affected.length > MAX_NAMED) named.push(`and some in ${number(affected.length - MAX_NAMED)} more series`);
  return affected.length ? `Left out, as in the chart: ${named.join("; ")}.` : "";
}

export class Downloads {
  // `loadAll(isTable)` returns {view, series, zone, stepMs, fromMs, untilMs, warning}. `fail` gets an error, and
  // `changeDecimal` the view's new `decimal`. Insert `element` and `note`.
  constructor(loadAll, fail, changeDecimal) {
    this.loadAll = loadAll;
    this.fail = fail;
    const onchange = () => changeDecimal(this.mark.value === "," ? "comma" : "point");
    this.mark = h("select", { id: "decimal-mark", onchange }, DECIMAL_MARKS.map(([value, label]) => h("option", { value }, label)));
    const button = (label, title, write) => h("button", { type: "button", title, onclick: (event) => this.save(event.target, write) }, label);
    this.note = h("div", { class: "note", id: "download-note", role: "status" });
    this.element = h("div", { class: "controls downloads" },
      h("label", {}, "Decimal", this.mark),
      button("Download table", "A row for each step, a column for each sensor", () => this.saveTable()),
      button("Download CSV", "A row for each value", () => this.saveList()));
  }

  setView(view) {
    this.hasSteps = Boolean(view.step);
    this.mark.value = decimalMarkOf(view);
    put(this.note, "");
  }

  async save(button, write) {
    if (this.isSaving) return;
    const label = button.textContent;
    this.isSaving = true;
    put(button, "Loading\u2026");
    await write().catch(this.fail);
    put(button, label);
    this.isSaving = false;
  }

  async load(label, isTable = false) {
    const found = await this.loadAll(isTable);
    const { series, stepMs, zone } = found;
    const notes = [found.warning, leftOutNote(series, found.view), resetsNote(series), partialStepsNote(series, zone), partialTotalsNote(series, stepMs, zone)];
    put(this.note, notes.filter(Boolean).join(" "));
    if (series.some((one) => (isTable ? isDrawn(one) : one.points.length > 0))) return found;
    throw new Error(adviceForText(series, found.view) || `${label} needs readings. Choose a range that has some.`);
  }

  async saveList() {
    const { view, series, zone } = await this.load("Download CSV");
    download(view.series[0].topic, toCsv(series, view.step ? aggregateName(view) : "value", zone, this.mark.value));
  }

  async saveTable() {
    if (!this.hasSteps) throw new Error("Download table needs a step for its rows. Choose one under Step, such as 1 day.");
    const found = await this.load("Download table", true);
    const { view, zone, stepMs, fromMs, untilMs } = found;
    const rows = await rowsOf(found);
    const hasWholeDays = stepMs % DAY_MS === 0 && !view.day_start;
    const form = { aggregate: aggregateName(view), range: [fromMs, untilMs], timeZone: zone, hasWholeDays, decimalMark: this.mark.value };
    const firstDay = localText(rows[0], zone).slice(0, 10);
    download(`${firstDay} ${view.series[0].topic} ${form.aggregate}`, toTable(columnsOf(found), rows, form));
  }
}
