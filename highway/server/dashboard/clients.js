// The page of the clients, with tabs for their refusals, the groups, the bans and the stored users.

import { BANS, banButton, banText, disconnectButton, dismissButton, liftButton } from "./actions.js";
import { groupAddress } from "./address.js";
import { getPage } from "./api.js";
import { h, put, show } from "./dom.js";
import { counted, number, span } from "./format.js";
import { needsNote } from "./guard.js";
import { Outcome } from "./outcome.js";
import { clientLink, muted, pill, timeAgo, waitingCount } from "./parts.js";
import { clientState, groupState } from "./readers.js";
import { Tabs } from "./search.js";
import { isSteady } from "./steady.js";
import { ROWS, Table, pageOf, plainRow } from "./table.js";
import { usersTab } from "./users.js";

const ACTIONS = { title: "", class: "actions" };
const WAITING = { title: "Waiting", sort: "waiting", isDescending: true, isDefault: true, class: "right" };

// Returns the function that draws a refusal. A new ban's text waits while the page is steady, because it adds a line.
function refusalRow(cells, outcome) {
  let shownBans = null;
  const cellsOf = ({ client, peer, reason, when_ms: whenMs, ban, client_ban: clientBan, banned = [] }) => {
    if (!isSteady() || shownBans === null) shownBans = banned;
    return [
      [clientLink(client), h("small", { class: "muted" }, peer)],
      [reason, ...shownBans.map((one) => h("small", { class: "warned" }, banText(one)))],
      timeAgo(whenMs),
      [dismissButton(outcome, client), banned.length ? pill("banned", "warn") : banButton(outcome, ban, clientBan)],
    ];
  };
  return plainRow(cellsOf)(cells);
}

// Each function returns the options of a tab's Table, with `needs`, the note about its buttons, and `controls`, if its
// filters need labels. `say` shows a status.
const TABS = {
  clients: (outcome, say) => ({
    name: "stacked clients", placeholder: "Client, user or address", needs: needsNote("Disconnect needs"),
    columns: [{ title: "Client", sort: "client" }, { title: "State" }, { title: "Since", sort: "since", isDescending: true }, { title: "User", sort: "user" }, { title: "Subscriptions", class: "right" }, WAITING, ACTIONS],
    filters: { state: h("select", { "aria-label": "State" }, h("option", { value: "" }, "all"), ["connected", "offline", "behind"].map((state) => h("option", {}, state))) },
    async load(query, signal) {
      const { clients, total, complete } = await getPage("clients", { ...query, limit: ROWS }, signal);
      say(`${counted(total, "session")}${complete ? "" : "; still counting, so the order may change"}`);
      return { rows: clients, total, complete };
    },
    keyOf: ({ client }) => client,
    createRow: plainRow((session) => [
      [clientLink(session.client), session.peer && h("small", { class: "muted" }, session.peer)],
      clientState(session), timeAgo(session.since_ms), session.user || muted("–"), number(session.subscriptions),
      waitingCount(session.waiting_messages, session.lag_is_upper_bound),
      session.online && disconnectButton(outcome, session.client),
    ]),
    whyEmpty({ search, state }, complete) {
      if (!complete) return "Counting\u2026";
      if (state) return `No client ${search ? "that matches " : ""}is ${state}.`;
      return search ? "No client matches the search." : "No client is connected or has a session.";
    },
  }),

  refusals: (outcome) => ({
    name: "stacked refusals", placeholder: "Client, reason or address", needs: needsNote("Ban and Dismiss need"),
    columns: [{ title: "Client", sort: "client" }, { title: "Last refusal", sort: "reason", class: "long" }, { title: "When", sort: "when", isDescending: true, isDefault: true }, ACTIONS],
    async load(query, signal) {
      const { refusals, total } = await getPage("refusals", { ...query, limit: ROWS }, signal);
      return { rows: refusals, total };
    },
    keyOf: ({ client }) => client,
    createRow: (cells) => refusalRow(cells, outcome),
    whyEmpty: ({ search }) => (search ? "No refusal matches the search." : "The broker has refused no connection, publish or subscription."),
  }),

  groups: () => ({
    name: "stacked groups", placeholder: "Group, topic or filter",
    columns: [{ title: "Group", sort: "group" }, { title: "State" }, { title: "Members online", class: "right" }, { title: "Unacknowledged", class: "right" }, { title: "Oldest", sort: "age", isDescending: true, class: "right" }, WAITING],
    async load(query, signal) {
      const orders = { waiting: (one) => -one.waiting, group: (one) => one.group, age: (one) => -one.oldest_age_seconds };
      return pageOf(await getPage("groups", {}, signal), query, (one) => one.group, orders, (one) => one.topic);
    },
    keyOf: ({ group }) => group,
    createRow: plainRow((group) => [
      [h("a", { href: groupAddress(group.group) }, group.name), h("small", { class: "muted mono" }, group.topic)],
      groupState(group), `${number(group.members_online)} of ${number(group.members)}`, number(group.unacknowledged),
      group.oldest_age_seconds ? span(group.oldest_age_seconds) : muted("–"), waitingCount(group.waiting, group.waiting_is_upper_bound),
    ]),
    whyEmpty: ({ search }) => (search ? "No group matches the search." : "There are no groups. Clients form one by subscribing to $share/NAME/FILTER."),
  }),

  bans: (outcome) => ({
    name: "stacked bans", placeholder: "Name or reason", needs: needsNote("Lift ban needs"),
    columns: [{ title: "Banned", sort: "name" }, { title: "Reason", class: "long" }, { title: "Since", sort: "since", isDescending: true, isDefault: true }, ACTIONS],
    async load(query, signal) {
      return pageOf(await getPage("bans", {}, signal), query, (ban) => `${ban.name}\n${ban.reason}`, { since: (ban) => -ban.since_ms, name: (ban) => ban.name });
    },
    keyOf: ({ kind, name }) => `${kind} ${name}`,
    createRow: plainRow((ban) => [[h("b", {}, ban.name), h("small", { class: "muted" }, BANS[ban.kind].noun)], ban.reason || muted("–"), timeAgo(ban.since_ms), liftButton(outcome, ban)]),
    whyEmpty: ({ search }) => (search ? "No ban matches the search." : "Nobody is banned."),
  }),

  users: (_, say) => usersTab(say),
};

export class ClientsPage {
  constructor(page) {
    document.title = "Clients · Highway";
    const tabs = new Tabs({ clients: "Sessions", refusals: "Refusals", groups: "Groups", bans: "Bans", users: "Users" });
    const status = h("span", { class: "muted", id: "status" });
    const outcome = new Outcome(() => this.table.reload());
    const options = TABS[tabs.current](outcome, (text) => put(status, text));
    this.table = new Table(options);
    tabs.follow(this.table.search);
    show(page, h("section", { class: "card" },
      h("div", { class: "head" }, h("h1", {}, "Clients"), tabs.element, status, h("span", { class: "spacer" }), options.controls ?? options.filters?.state, this.table.search),
      this.table.problem, options.needs, this.table.element, outcome.element));
    this.table.reload();
  }

  showAges() {
    this.table.showAges();
  }

  close() {
    this.table.close();
  }
}
