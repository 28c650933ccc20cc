// The controls for the series of a chart: a row with a topic and a field for each.

import { get } from "./api.js";
import { choose, h, hide, put, show } from "./dom.js";
import { hasWildcard, selects } from "./filters.js";
import { fieldName } from "./format.js";
import { typedName } from "./names.js";

export const MAX_SERIES = 8; // the number of series colours
const SUGGESTIONS = 20;
const TYPING_MS = 200;
// Where the field of a row comes from: its select, "Add a series", or the topic that the row had before.
const [CHOSEN, PROPOSED, CARRIED] = ["chosen", "proposed", "carried"];

const lacksField = ({ points, held, messages, missing }) => messages > 0 && missing === messages && !points.length && held === undefined;

// Returns the broker's answers for the rows, without the series that an earlier row has too, as `hall/north` and `hall/+`
// would. An answer that loses all its series gets `isRepeat`. An answer may be missing.
export function withoutRepeats(answers) {
  const seen = new Set();
  const isNew = ({ topic, field }) => {
    const key = JSON.stringify([topic, field]);
    return !seen.has(key) && seen.add(key);
  };
  return answers.map((answer) => {
    const series = answer?.series.filter(isNew);
    return answer && { ...answer, series, isRepeat: answer.series.length > 0 && !series.length };
  });
}

export class SeriesControls {
  // `change(series, replaces)` gets the new list of {topic, field}, and `fail` a sentence. `widen` is `change` for "Show all sensors".
  constructor(change, fail, widen) {
    this.widen = widen;
    this.change = change;
    this.fail = fail;
    this.series = [];
    this.rows = [];
    this.list = h("div", { class: "series" });
    this.topics = h("datalist", { id: "known-topics" });
    this.add = h("button", { type: "button", onclick: () => this.addOne() }, "Add a series");
    this.filters = [];
    this.all = h("button", { type: "button", hidden: true });
    this.element = h("div", { class: "choice" }, h("div", {}, h("h2", {}, "Series"), this.list), h("div", { class: "adding" }, this.add, this.all), this.topics);
  }

  // `filters` are the topic filters of the page's log.
  setFilters(filters) {
    this.filters = filters.filter(hasWildcard);
    this.offerAll();
  }

  // Offers to widen a single series to all sensors of its topic entry.
  offerAll() {
    const [first, ...others] = this.series;
    const filter = !others.length && !hasWildcard(first.topic) && this.filters.find((one) => selects(one, first.topic));
    hide(this.all, !filter, this.add);
    if (!filter) return;
    put(this.all, `Show all sensors of ${filter}`);
    this.all.onclick = () => this.widen([{ topic: filter, field: first.field }]);
  }

  // Keeps the elements of existing rows, and with them the focus.
  setView({ series, equals }) {
    this.series = series;
    this.countsState = Boolean(equals);
    while (this.rows.length > series.length) this.rows.pop().element.remove();
    while (this.rows.length < series.length) this.addRow(this.rows.length);
    series.forEach(({ topic, field }, at) => {
      const row = this.rows[at];
      if (row.shownTopic !== topic) show(row.field);
      row.shownTopic = row.topic.value = topic;
      choose(row.field, field, fieldName(field) || "(default)");
      row.remove.hidden = series.length === 1;
    });
    this.offerAll();
  }

  // Offers the fields that the broker has found for a row, and shows the one that is charted.
  setFields(at, fields, charted) {
    const select = this.rows[at].field;
    const names = [...new Set([...fields, charted])];
    if (names.join("\n") !== [...select.options].map(({ value }) => value).join("\n")) {
      show(select, names.map((value) => h("option", { value }, fieldName(value) || "(default)")));
    }
    select.value = charted;
  }

  // Another topic keeps the field, so that sensors can be compared. A row that still has the field that `addOne`
  // proposed for the old topic takes that of the row above.
  changeTopic(at, topic) {
    const row = this.rows[at];
    const { field } = this.series[row.origin === PROPOSED ? at - 1 : at];
    if (row.origin !== CHOSEN) row.origin = CARRIED;
    this.edit(at, { topic, field });
  }

  changeField(at, field) {
    this.rows[at].origin = CHOSEN;
    this.edit(at, { field });
  }

  // Gives a row the default field if none of its new sensors has the field that it brought along, which nobody chose.
  // `found` are the row's series. Returns whether the view has changed.
  dropAbsentField(at, found) {
    const row = this.rows[at];
    if (row.origin !== CARRIED) return false;
    row.origin = null;
    const isAbsent = Boolean(this.series[at].field) && found.length > 0 && found.every(lacksField);
    if (isAbsent) this.edit(at, { field: "" }, true);
    return isAbsent;
  }

  edit(at, values, replaces = false) {
    this.change(this.series.map((one, place) => (place === at ? { ...one, ...values } : one)), replaces);
  }

  addRow(at) {
    const topic = h("input", {
      id: at ? null : "plot-topic", class: "mono", list: this.topics.id, "aria-label": `Topic of series ${at + 1}`, spellcheck: "false", autocomplete: "off",
      oninput: () => this.suggest(typedName(topic.value)),
      onchange: () => this.changeTopic(at, typedName(topic.value)),
    });
    const field = h("select", { id: at ? null : "field", "aria-label": `Field of series ${at + 1}`, onchange: () => this.changeField(at, field.value) });
    const remove = h("button", { type: "button", "aria-label": `Remove series ${at + 1}`, title: "Remove", onclick: () => this.removeOne(at) }, "\u00d7");
    const element = h("div", { class: "group" }, topic, field, remove);
    this.rows.push({ element, topic, field, remove, origin: null });
    this.list.append(element);
  }

  // Adds a series for the last row's topic, with a field that isn't charted yet if there is one. While the hours of a
  // state are counted, the field stays, because the state belongs to it.
  addOne() {
    if (this.series.length >= MAX_SERIES) {
      this.fail(`A chart has at most ${MAX_SERIES} series. Remove one first.`);
      return;
    }
    const { topic, field } = this.series.at(-1);
    const offered = [...this.rows.at(-1).field.options].map(({ value }) => value);
    const unused = offered.find((name) => !this.series.some((one) => one.topic === topic && one.field === name));
    this.change([...this.series, { topic, field: this.countsState ? field : unused ?? field }]);
    this.rows.at(-1).origin = PROPOSED;
    this.rows.at(-1).topic.focus();
  }

  removeOne(at) {
    for (const row of this.rows) row.origin = null; // the later series move to other rows
    this.change(this.series.filter((_, place) => place !== at));
    this.add.focus();
  }

  suggest(search) {
    clearTimeout(this.timer);
    this.timer = setTimeout(async () => {
      const { devices } = await get(`devices?${new URLSearchParams({ search, limit: SUGGESTIONS })}`).catch(() => ({ devices: [] }));
      show(this.topics, devices.filter(({ topic }) => topic).map(({ topic }) => h("option", { value: topic })));
    }, TYPING_MS);
  }
}
