// The page of all devices, silent ones first, with forms to publish and to delete retained messages.

import { currentAddress, keepList } from "./address.js";
import { AlarmDesk, OpenAlarms } from "./alarms.js";
import { request } from "./api.js";
import { h, put, show } from "./dom.js";
import { ago, day, number, span } from "./format.js";
import { checkPermissions } from "./guard.js";
import { PublishCard, RetainedCard } from "./messages.js";
import { Refresher } from "./refresher.js";
import { PILLS, stateCounts } from "./states.js";

const ROWS = 50;
const REFRESH_MS = 5000;
const TYPING_MS = 200;
const COLUMNS = ["Topic", "State", "Last message", "Usually every", "Client", "Waiting", "Last refusal", ""];
const BANS = {
  user: { noun: "user", effect: "Every device that logs in with this name is refused." },
  client: { noun: "client id", effect: "The device can come back with another id: only the ban of a user prevents that." },
  address: { noun: "address", effect: "Every client at this address is refused." },
};
const NOTHING_TO_BAN = "No ban would stop this device: it gets a new client id each time, and neither a user nor an address of it is known. Try again while it is online, or give devices logins.";

export class DevicesPage {
  constructor(page) {
    document.title = "Devices · Highway";
    this.rows = new Map();
    const asked = new URLSearchParams(currentAddress().query);
    this.skip = 0;
    this.onlySilent = h("input", { type: "checkbox", checked: asked.get("state") === "silent", onchange: () => this.turn(0) });
    this.search = h("input", { type: "search", id: "search", class: "wide", value: asked.get("search"), "aria-label": "Search", placeholder: "Topic or client", spellcheck: "false", autocomplete: "off", oninput: () => this.turn(0, TYPING_MS) });
    this.status = h("span", { class: "muted", id: "status" });
    this.problem = h("p", { class: "problem", role: "alert" });
    this.outcome = h("p", { class: "note", role: "status", id: "outcome" });
    this.body = h("tbody");
    this.previous = h("button", { type: "button", hidden: true, onclick: () => this.turn(this.skip - ROWS) }, "Previous");
    this.next = h("button", { type: "button", hidden: true, onclick: () => this.turn(this.skip + ROWS) }, "Next");
    const table = h("table", { class: "stacked devices" }, h("thead", {}, h("tr", {}, COLUMNS.map((name) => h("th", {}, name)))), this.body);
    this.desk = new AlarmDesk(table, () => this.refresher.now(), { subject: "Acknowledge, Mute, Ban, Forget and Dismiss need" });
    const cards = [new PublishCard(), new RetainedCard()];
    this.guards = cards.map((card) => card.guard);
    show(page,
      h("section", { class: "card" },
        h("div", { class: "head" }, h("strong", {}, "Devices"), this.status, h("span", { class: "spacer" }),
          h("label", { class: "check" }, this.onlySilent, "Only silent"), this.search),
        this.problem, this.outcome,
        this.desk.element,
        h("div", { class: "group" }, this.previous, this.next)),
      cards.map((card) => card.element));
    this.refresher = new Refresher((signal) => this.load(signal), () => REFRESH_MS);
    this.refresher.now();
  }

  update() {}

  showAges() {
    for (const row of this.rows.values()) row.set(row.device);
  }

  turn(skip, delayMs = 0) {
    this.close();
    this.skip = Math.max(0, skip);
    this.typing = setTimeout(() => {
      keepList(this.asked());
      this.refresher.now();
    }, delayMs);
  }

  asked() {
    return { search: this.search.value.trim(), state: this.onlySilent.checked ? "silent" : "" };
  }

  async load(signal) {
    this.desk.refresh();
    checkPermissions(...this.guards);
    try {
      const query = new URLSearchParams({ limit: ROWS, skip: this.skip, ...this.asked() });
      this.set(await (await request(`devices?${query}`, { signal })).json());
      put(this.problem, "");
    } catch (error) {
      if (!signal.aborted) put(this.problem, `These states are not up to date: ${error.message}`);
    }
    this.body.classList.toggle("outdated", Boolean(this.problem.textContent));
  }

  // Keep the elements of existing rows, so that a refresh keeps the focus and the selection.
  set({ devices, states, total, complete }) {
    const rows = new Map();
    for (const device of devices) {
      const key = JSON.stringify([device.topic, device.client]);
      rows.set(key, { ...(this.rows.get(key) || this.row(device)), device });
      rows.get(key).set(device);
    }
    if ([...rows.keys()].join() !== [...this.rows.keys()].join()) show(this.body, [...rows.values()].map((row) => row.element));
    this.rows = rows;
    put(this.status, stateCounts(states, complete));
    this.previous.hidden = !this.skip;
    this.next.hidden = this.skip + ROWS >= total;
  }

  row({ topic, log, client }) {
    const cells = COLUMNS.map((name) => h("td", { "data-label": name }));
    const [name, state, last, interval, publisher, waiting, refusal, actions] = cells;
    const pill = h("span");
    const alarms = new OpenAlarms(this.desk, topic ?? "");
    const online = h("small", { class: "muted" });
    const reason = h("span");
    const when = h("small", { class: "muted" });
    const forget = h("button", { type: "button" });
    const href = log && `#/log/${encodeURIComponent(log)}/${encodeURIComponent(topic)}`;
    show(name, topic ? h("a", { class: "mono", href }, topic) : h("span", { class: "muted" }, "no message"), topic && h("div", { class: "notes" }, alarms.element));
    show(state, pill);
    show(publisher, client || "–", online);
    show(refusal, reason, when);
    const ban = h("button", { type: "button", hidden: !client }, "Ban");
    show(actions, h("div", { class: "group" }, ban, forget));
    const set = (device) => {
      alarms.set(device);
      put(pill, device.state);
      pill.className = `pill ${PILLS[device.state]}`;
      put(last, device.last_ms === null ? "–" : ago(device.last_ms));
      last.title = device.last_ms === null ? "" : day(device.last_ms);
      put(interval, device.interval_ms === null ? "–" : span(device.interval_ms / 1000));
      put(online, device.online === null ? "" : device.online ? "online" : "offline");
      put(waiting, `${device.waiting_is_upper_bound ? "≤ " : ""}${number(device.waiting)}`);
      put(reason, device.refusal?.reason ?? "–");
      put(when, device.refusal ? `${ago(device.refusal.when_ms)}, from ${device.refusal.peer}` : "");
      const isRefused = device.state === "refused";
      put(forget, isRefused ? "Dismiss" : "Forget");
      forget.onclick = () => this.forget(isRefused ? null : topic, client);
      forget.hidden = device.state === "ok";
      ban.onclick = () => this.ban(device.ban);
    };
    return { element: h("tr", {}, cells), set };
  }

  ban(subject) {
    if (!subject) {
      put(this.outcome, NOTHING_TO_BAN);
      this.outcome.className = "problem";
      return;
    }
    const { kind, name } = subject;
    const { noun, effect } = BANS[kind];
    const reason = prompt(`Ban this ${noun}?\n\n${name.slice(0, 200)}\n\n${effect} If it is a gateway, this cuts off all its sensors.\n\nReason:`);
    if (reason === null) return;
    this.change("POST", `bans?${new URLSearchParams({ kind, name, reason })}`, `The ${noun} ${name} is banned. ${effect} "highway ban rm ${kind}" lifts the ban.`);
  }

  forget(topic, client) {
    if (topic && !confirm(`Stop watching this topic until its next message?\n\n${topic}`)) return;
    this.change("DELETE", `devices?${new URLSearchParams(topic ? { topic } : { client })}`, `${topic || `The refusal of ${client}`} is forgotten.`);
  }

  async change(method, path, done) {
    try {
      await request(path, { method });
      put(this.outcome, done);
      this.outcome.className = "note";
      if (this.body.isConnected) await this.refresher.now();
    } catch (error) {
      put(this.outcome, error.message);
      this.outcome.className = "problem";
    }
  }

  close() {
    clearTimeout(this.typing);
    this.refresher.stop();
  }
}
