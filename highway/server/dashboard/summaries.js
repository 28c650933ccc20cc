// One line for all sensors with an alarm, one for all silent sensors, and one for all gateways with an alarm.

import { get } from "./api.js";
import { h, showChanged } from "./dom.js";
import { number } from "./format.js";
import { Refresher } from "./refresher.js";
import { isPressing, openAlarmsOf } from "./states.js";

const NAMED = 3; // a line names this many topics or gateways

// The lists begin with the unacknowledged urgent alarms, so their first rows tell whether there is one.
const hasPressing = (rows) => rows.flatMap(openAlarmsOf).some(isPressing);

async function countSensors(filter, signal) {
  const { total, sensors } = await get(`sensors?${filter}&without_gateways=true&every_alarm=true&limit=${NAMED}`, signal);
  return { total, names: sensors.map(({ topic }) => topic), isUrgent: hasPressing(sensors) };
}

async function countGateways(signal) {
  const { with_alarms: total, gateways } = await get(`gateways?limit=${NAMED}`, signal);
  const troubled = gateways.filter(({ topics }) => topics.length);
  return { total, names: troubled.map(({ gateway }) => gateway), isUrgent: hasPressing(troubled.flatMap(({ topics }) => topics)) };
}

// The Sensors page and its API route have the same filter, so a line counts exactly the rows to which it links.
const ofSensors = (filter) => ({ href: `#/sensors?${filter}`, count: (signal) => countSensors(filter, signal) });

const KINDS = {
  gateway: { title: "Gateway", one: "gateway has a problem", many: "gateways have a problem", href: "#/gateways", count: countGateways },
  alarm: { title: "Alarm", one: "sensor has an alarm", many: "sensors have an alarm", ...ofSensors("state=alarm") },
  silent: { title: "Silent", one: "sensor is silent", many: "sensors are silent", ...ofSensors("state=silent") },
};

// Whether a line stands for this item of the broker's `attention`.
export const isSummarised = ({ kind }) => kind in KINDS;

// `total` is undefined until the rows have been counted.
function lineOf(kind, { total, names = [], isUrgent } = {}) {
  const { title, href, one, many } = KINDS[kind];
  const more = total > names.length ? ` and ${number(total - names.length)} more` : "";
  return h("li", { class: isUrgent ? "error" : "warning", "data-kind": kind },
    h("b", {}, isUrgent ? "Urgent" : title),
    h("a", { href }, `${total ? number(total) : "Some"} ${total === 1 ? one : many}`),
    h("span", { class: "named" }, names.join(", "), more));
}

// Insert both lists: `urgent` has the lines with an unacknowledged urgent alarm, and `others` the rest.
export class Summaries {
  constructor(kinds = Object.keys(KINDS)) {
    this.kinds = kinds;
    this.items = [];
    this.counts = {}; // kind -> {total, names, isUrgent}
    this.refresher = new Refresher((signal) => this.count(signal), () => null);
    this.urgent = h("ul", { class: "attention" });
    this.others = h("ul", { class: "attention" });
  }

  // `items` is `attention` of the broker's state. While it has no alarm and no silence, nothing is counted.
  set(items) {
    this.items = items;
    if (items.some(isSummarised)) {
      this.refresher.soon();
    } else {
      this.refresher.stop();
      this.counts = {};
    }
    this.show();
  }

  // Counts all kinds, because the state lists whatever a gateway reports as an alarm. After a failure, a line has no number.
  async count(signal) {
    const counting = this.kinds.map(async (kind) => [kind, await KINDS[kind].count(signal).catch(() => undefined)]);
    const counts = Object.fromEntries(await Promise.all(counting));
    if (signal.aborted) return;
    this.counts = counts;
    this.show();
  }

  show() {
    const kinds = this.kinds.filter((kind) => this.counts[kind]?.total ?? this.items.some((item) => item.kind === kind));
    const linesOf = (areUrgent) => kinds.filter((kind) => Boolean(this.counts[kind]?.isUrgent) === areUrgent).map((kind) => lineOf(kind, this.counts[kind]));
    showChanged(this.urgent, linesOf(true));
    showChanged(this.others, linesOf(false));
  }

  close() {
    this.refresher.stop();
  }
}
