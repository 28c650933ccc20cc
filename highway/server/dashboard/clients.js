// The page of all clients: their addresses, how far behind they are, and a button to disconnect each.

import { request } from "./api.js";
import { h, put, show } from "./dom.js";
import { number } from "./format.js";
import { Guard, checkPermissions } from "./guard.js";
import { Refresher } from "./refresher.js";

const LIMIT = 100;
const REFRESH_MS = 5000;

export class ClientsPage {
  constructor(page) {
    document.title = "Clients · Highway";
    this.rows = new Map(); // client id -> row
    this.online = true;
    this.connected = h("button", { type: "button", "aria-pressed": "true", onclick: () => this.choose(true) });
    this.offline = h("button", { type: "button", id: "offline", "aria-pressed": "false", onclick: () => this.choose(false) });
    this.search = h("input", { type: "search", id: "search", class: "wide", "aria-label": "Search", placeholder: "Client, user or address", spellcheck: "false", autocomplete: "off", oninput: () => this.refresher.now() });
    this.problem = h("p", { class: "problem", role: "alert" });
    this.body = h("tbody");
    this.note = h("p", { class: "note", id: "note" });
    const table = h("table", { class: "stacked clients" },
      h("thead", {}, h("tr", {},
        ["Client", "Address", "User"].map((name) => h("th", {}, name)),
        ["Subscriptions", "Behind", ""].map((name) => h("th", { class: "right" }, name)))),
      this.body);
    const guard = new Guard("Disconnect needs", table, ["full token"]);
    checkPermissions(guard); // once is enough: a changed token makes the page ask for it and reload
    show(page,
      h("section", { class: "card" },
        h("div", { class: "head" }, h("strong", {}, "Clients"), h("div", { class: "group" }, this.connected, this.offline), h("span", { class: "spacer" }), this.search),
        this.problem, guard.note, guard.element, this.note));
    this.refresher = new Refresher((signal) => this.load(signal), () => REFRESH_MS);
    this.refresher.now();
  }

  update({ state }) {
    put(this.connected, `${number(state.clients_connected)} connected`);
    put(this.offline, `${number(state.sessions - state.clients_connected)} offline`);
  }

  choose(online) {
    this.online = online;
    this.connected.setAttribute("aria-pressed", String(online));
    this.offline.setAttribute("aria-pressed", String(!online));
    this.refresher.now();
  }

  async load(signal) {
    try {
      const query = new URLSearchParams({ online: this.online, limit: LIMIT, search: this.search.value.trim() });
      const response = await request(`sessions?${query}`, { signal });
      this.set(await response.json());
      put(this.problem, "");
    } catch (error) {
      this.fail(error);
    }
  }

  // Keep the elements of existing rows, so that a refresh keeps the focus and the selection.
  set(sessions) {
    const rows = new Map(sessions.map((session) => [session.client, this.rows.get(session.client) || this.row(session.client)]));
    for (const session of sessions) rows.get(session.client).set(session);
    if ([...rows.keys()].join("\n") !== [...this.rows.keys()].join("\n")) show(this.body, [...rows.values()].map((row) => row.element));
    this.rows = rows;
    const none = `No client ${this.search.value.trim() ? "that matches " : ""}is ${this.online ? "connected" : "offline"}.`;
    put(this.note, sessions.length === LIMIT ? `These are the ${LIMIT} clients furthest behind. Search for others.` : sessions.length ? "" : none);
  }

  row(client) {
    const cell = (label, right = false) => h("td", { class: right ? "right" : null, "data-label": label });
    const [address, user, subscriptions, lag] = [cell("Address"), cell("User"), cell("Subscriptions", true), cell("Behind", true)];
    const button = h("button", { type: "button", onclick: () => this.disconnect(client) }, "Disconnect");
    const element = h("tr", { "data-client": client },
      h("td", { class: "name", title: client }, client), address, user, subscriptions, lag, h("td", { class: "right" }, button));
    const set = (session) => {
      put(address, session.peer || "–");
      put(user, session.user || "–");
      user.title = session.user || "";
      put(subscriptions, number(session.subscriptions));
      put(lag, (session.lag_is_upper_bound ? "≤ " : "") + number(session.lag));
      button.hidden = !session.online;
    };
    return { element, set };
  }

  async disconnect(client) {
    if (!confirm(`Disconnect this client? It may connect again at once.\n\n${client.slice(0, 200)}`)) return;
    try {
      await request(`disconnect?${new URLSearchParams({ client })}`, { method: "POST" });
      if (this.body.isConnected) await this.refresher.now();
    } catch (error) {
      this.fail(error);
    }
  }

  fail(error) {
    if (error.name !== "AbortError") put(this.problem, error.message);
  }

  close() {
    this.refresher.stop();
  }
}
