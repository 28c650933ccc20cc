// The page of all sensors: a row for each topic with its state and its last values, alarms first.

import { currentAddress, keepList, topicAddress } from "./address.js";
import { AlarmDesk, OpenAlarms } from "./alarms.js";
import { request } from "./api.js";
import { h, put, show, showChanged } from "./dom.js";
import { ago, day, fieldName, number, valueText } from "./format.js";
import { Refresher } from "./refresher.js";
import { pillOf, stateCounts, warningsOf } from "./states.js";

const ROWS = 50;
const REFRESH_MS = 3000;
const TYPING_MS = 200;
const OLDER_MS = 60_000; // a value shows its own age if it is this much older than the newest in its row

function valueOf(value, newestMs, alarms) {
  const own = alarms.filter(({ field }) => field === value.field);
  const isBad = value.quality === "bad";
  const isOld = isBad || value.time < newestMs - OLDER_MS || own.some((alarm) => alarm.no_data);
  return h("div", { class: own.length ? "alarmed" : isOld && "old", "data-field": value.field, "data-quality": value.quality, title: `${value.text}\n${day(value.time)}` },
    h("small", { class: "muted" }, fieldName(value.field), isOld ? ` \u00b7 ${isBad ? "last good " : ""}${ago(value.time)}` : null),
    h("span", { class: value.number === null ? "reading words" : "reading" }, h("b", {}, valueText(value)), " ", h("small", {}, value.unit)));
}

class Row {
  constructor(topic, desk) {
    this.link = h("a", { class: "mono" }, topic);
    this.alarms = new OpenAlarms(desk, topic);
    this.warnings = h("div");
    this.future = h("div", { class: "muted" });
    this.pill = h("span");
    this.values = h("div", { class: "current" });
    this.age = h("td", { class: "right muted" });
    const notes = h("div", { class: "notes" }, this.alarms.element, this.warnings, this.future);
    this.element = h("tr", { "data-topic": topic }, h("td", {}, this.link, notes), h("td", {}, this.pill), h("td", {}, this.values), this.age);
  }

  set(sensor) {
    this.sensor = sensor;
    const { topic, log, state, last_ms: lastMs, values, future, alarms } = sensor;
    const newestMs = values.length ? Math.max(...values.map(({ time }) => time)) : lastMs;
    if (log) this.link.href = topicAddress(log, topic);
    this.element.dataset.state = state;
    Object.assign(this.pill, pillOf(sensor, sensor));
    put(this.pill, state);
    this.alarms.set(sensor);
    showChanged(this.warnings, warningsOf(sensor));
    put(this.future, future ? "readings dated in the future are left out" : "");
    showChanged(this.values, values.length ? values.map((value) => valueOf(value, newestMs, alarms)) : h("span", { class: "muted" }, "no values"));
    put(this.age, newestMs === null ? "–" : ago(newestMs));
    this.age.title = lastMs === null ? "" : `Last message: ${day(lastMs)}`;
  }
}

export class SensorsPage {
  constructor(page) {
    document.title = "Sensors · Highway";
    const asked = new URLSearchParams(currentAddress().query);
    this.skip = Math.max(0, parseInt(asked.get("skip"), 10) || 0);
    this.rows = new Map(); // topic -> Row
    this.search = h("input", { type: "search", id: "search", class: "wide", value: asked.get("search"), "aria-label": "Search", placeholder: "Topic or client", spellcheck: "false", autocomplete: "off", oninput: () => this.turn(0, TYPING_MS) });
    this.onlyAlarms = h("input", { type: "checkbox", checked: asked.get("alarms") === "true", onchange: () => this.turn(0) });
    this.status = h("span", { class: "muted", id: "status" }, "loading\u2026");
    this.problem = h("p", { class: "problem", role: "alert" });
    this.body = h("tbody");
    this.table = h("table", { class: "sensors", hidden: true },
      h("thead", {}, h("tr", {}, ["Topic", "State", "Last values"].map((name) => h("th", {}, name)), h("th", { class: "right" }, "Age"))), this.body);
    this.empty = h("p", { class: "empty", hidden: true });
    this.previous = h("button", { type: "button", onclick: () => this.turn(this.skip - ROWS) }, "Previous");
    this.next = h("button", { type: "button", onclick: () => this.turn(this.skip + ROWS) }, "Next");
    this.place = h("span", { class: "muted", id: "place" });
    this.pager = h("div", { class: "pager", hidden: true }, this.previous, this.place, this.next);
    this.desk = new AlarmDesk(this.table, () => this.refresher.now());
    show(page, h("section", { class: "card" },
      h("div", { class: "head" }, h("strong", {}, "Sensors"), this.status, h("span", { class: "spacer" }),
        h("label", { class: "check" }, this.onlyAlarms, "Only with alarms"), this.search),
      this.problem, this.desk.element, this.empty, this.pager));
    // A tab in the background costs the broker nothing.
    this.refresher = new Refresher((signal) => this.load(signal), () => REFRESH_MS);
    this.refresher.now();
  }

  update() {}

  showAges() {
    for (const row of this.rows.values()) row.set(row.sensor);
  }

  turn(skip, delayMs = 0) {
    this.refresher.stop();
    clearTimeout(this.typing);
    this.skip = Math.max(0, skip);
    this.typing = setTimeout(() => {
      keepList(this.asked());
      scrollTo(0, 0);
      this.refresher.now();
    }, delayMs);
  }

  asked() {
    return { search: this.search.value.trim(), skip: this.skip, alarms: this.onlyAlarms.checked };
  }

  whyEmpty() {
    const { search, alarms } = this.asked();
    if (search) return `No topic ${alarms ? "with an alarm " : ""}matches the search.`;
    return alarms ? "No sensor has an alarm on a value." : "No sensor has sent a message yet. To see imported readings, open their log on the Overview.";
  }

  async load(signal) {
    this.desk.refresh();
    try {
      const query = new URLSearchParams({ ...this.asked(), limit: ROWS });
      this.set(await (await request(`sensors?${query}`, { signal })).json());
      put(this.problem, "");
    } catch (error) {
      if (!signal.aborted) put(this.problem, `These values are not up to date: ${error.message}`);
    }
    this.table.classList.toggle("outdated", Boolean(this.problem.textContent));
  }

  // Keeps the elements of existing rows, so that a refresh keeps the focus.
  set({ sensors, states, total, complete }) {
    if (this.skip && !sensors.length && complete) this.turn(0); // the list has become shorter
    const rows = new Map(sensors.map(({ topic }) => [topic, this.rows.get(topic) ?? new Row(topic, this.desk)]));
    for (const sensor of sensors) rows.get(sensor.topic).set(sensor);
    if ([...rows.keys()].join("\0") !== [...this.rows.keys()].join("\0")) show(this.body, [...rows.values()].map(({ element }) => element));
    this.rows = rows;
    put(this.status, stateCounts(states, complete));
    this.table.hidden = !sensors.length;
    this.empty.hidden = total > 0;
    put(this.empty, this.whyEmpty());
    this.pager.hidden = !this.skip && total <= ROWS;
    this.previous.disabled = !this.skip;
    this.next.disabled = this.skip + ROWS >= total;
    put(this.place, `${number(this.skip + 1)} to ${number(this.skip + sensors.length)} of ${number(total)}`);
  }

  close() {
    clearTimeout(this.typing);
    this.refresher.stop();
  }
}
