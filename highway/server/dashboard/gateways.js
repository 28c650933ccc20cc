// The page of the gateways: the connection and the problems of each, urgent ones first.

import { forgetButton } from "./actions.js";
import { clientAddress } from "./address.js";
import { AlarmDesk, OpenAlarms } from "./alarms.js";
import { getPage } from "./api.js";
import { h, put, show, showChanged } from "./dom.js";
import { selects } from "./filters.js";
import { ago, counted, number } from "./format.js";
import { visibleName } from "./names.js";
import { muted, pill, timeAgo } from "./parts.js";
import { problemText } from "./states.js";
import { ROWS, Table } from "./table.js";

const COLUMNS = [
  { title: "Gateway", sort: "gateway" },
  { title: "Connection", class: "state" },
  { title: "Problems", sort: "state", isDefault: true, class: "long" },
];
const NONE = "No gateway has sent its connection state or a health problem to this broker. This broker's own bridges are under Forwarding.";

function connectionOf({ online, since_ms: sinceMs }) {
  if (online === null) return pill("unknown");
  return [online ? pill("connected", "good") : pill("offline", "bad"), h("small", { class: "muted" }, timeAgo(sinceMs))];
}

function refusalOf({ refusal }) {
  return refusal && h("div", { class: "warned" }, `refused ${ago(refusal.when_ms)}: ${problemText(refusal.reason)}`);
}

export class GatewaysPage {
  constructor(page) {
    document.title = "Gateways · Highway";
    this.table = new Table({
      name: "stacked gateways", columns: COLUMNS, placeholder: "Name, topic or filter",
      load: (query, signal) => this.load(query, signal),
      keyOf: ({ gateway }) => gateway,
      createRow: (...parts) => this.createRow(...parts),
      whyEmpty: ({ search }) => (search ? "No gateway matches the search." : NONE),
    });
    this.topics = []; // those on which the listed gateways have alarms, or would usually get them
    this.status = h("span", { class: "muted", id: "status" });
    this.desk = new AlarmDesk(this.table.element, () => this.table.reload(), { lists: (filter) => this.concerns(filter), buttons: ["Mute", "Forget"] });
    show(page, h("section", { class: "card" },
      h("div", { class: "head" }, h("h1", {}, "Gateways"), this.status, h("span", { class: "spacer" }), this.table.search),
      this.table.problem, this.desk.element));
    this.table.reload();
  }

  async load(query, signal) {
    this.desk.refresh();
    const { gateways, total, offline, with_alarms: troubled } = await getPage("gateways", { ...query, limit: ROWS }, signal);
    const counts = [counted(total, "gateway"), offline && `${number(offline)} offline`, troubled && `${number(troubled)} with a problem`];
    put(this.status, counts.filter(Boolean).join(", "));
    this.topics = gateways.flatMap(({ gateway, topics }) => [`${gateway}/$SYS/health`, ...topics.map(({ topic }) => topic)]);
    this.desk.showMutes();
    return { rows: gateways, total };
  }

  // Whether a mute's filter is about gateways, and not only about sensors.
  concerns(filter) {
    return filter.includes("$SYS/") || this.topics.some((topic) => selects(filter, topic));
  }

  createRow([name, connection, problems], { gateway }, element) {
    const [list, rest] = [h("div"), h("div")];
    let blocks = new Map(); // topic -> {element, set}; kept, so that a refresh swallows no click
    element.dataset.gateway = gateway;
    problems.append(list, rest);
    return (row) => {
      showChanged(name, h("a", { href: row.has_session && clientAddress(gateway) }, visibleName(gateway)));
      showChanged(connection, connectionOf(row));
      const before = [...blocks.keys()].join("\0");
      blocks = new Map(row.topics.map(({ topic }) => [topic, blocks.get(topic) ?? this.block(topic)]));
      if ([...blocks.keys()].join("\0") !== before) show(list, [...blocks.values()].map((block) => block.element));
      for (const one of row.topics) blocks.get(one.topic).set(one);
      // An offline gateway can't report its problems.
      showChanged(rest, refusalOf(row), !row.topics.length && muted(row.online === false ? "none reported" : "none"));
    };
  }

  // The open alarms on one topic of a gateway.
  block(topic) {
    const open = new OpenAlarms(this.desk, topic);
    open.element.append(forgetButton(this.desk.outcome, topic, open));
    const element = h("div", { class: "notes" }, h("small", { class: "muted mono" }, visibleName(topic)), open.element);
    return { element, set: (row) => open.set(row) };
  }

  showAges() {
    this.desk.showMutes();
    this.table.showAges();
  }

  close() {
    this.table.close();
  }
}
