// The page of all bridges and sinks, and the page of one.

import { forwarderAddress, messageAddress } from "./address.js";
import { getPage, pathOf } from "./api.js";
import { DetailPage, getIfKnown, listCard } from "./detail.js";
import { h, show } from "./dom.js";
import { counted, number, rate, sizeText, span } from "./format.js";
import { actionButton, needsNote } from "./guard.js";
import { Outcome } from "./outcome.js";
import { card, muted, pill, waitingCount } from "./parts.js";
import { Table, pageOf, plainRow } from "./table.js";
import { withoutCommands } from "./wording.js";

const COLUMNS = [
  { title: "Bridge or sink", sort: "name", isDefault: true },
  { title: "State", sort: "state", class: "state" },
  { title: "Backlog", sort: "backlog", isDescending: true, class: "right" },
  { title: "Oldest", sort: "age", isDescending: true, class: "right" },
  { title: "Dead letters", sort: "dead", isDescending: true, class: "right" },
  { title: "Traffic", class: "right" },
  { title: "Last error", class: "long" },
  { title: "", class: "actions" },
];
const ORDERS = { name: (one) => one.bridge, state: (one) => one.state, backlog: (one) => -one.lag_records, age: (one) => -one.lag_seconds, dead: (one) => -one.set_aside };
const PILLS = { connected: "good", connecting: "warn", waiting: "warn", pausing: "warn", paused: "warn", "on hold": "warn", stopped: "bad" };
const RESUMABLE = ["pausing", "paused", "stopped"];

const needs = () => needsNote("Pause, Resume and Retry need");
const ageOf = ({ lag_records: backlog, lag_seconds: seconds }) => (backlog ? span(seconds) : muted("–"));
// A metered bridge normally has a backlog, which must not look like a fault.
const intervalOf = ({ interval_seconds: seconds }) => (seconds ? `every ${span(seconds)}` : null);
const countOf = (one) => waitingCount(one.lag_records, one.lag_is_upper_bound);
const backlogOf = (one) => [countOf(one), intervalOf(one) && h("small", { class: "muted" }, `sent ${intervalOf(one)}`)];
const errorOf = ({ error }) => error && withoutCommands(error);
const deadLettersOf = ({ set_aside: count }) => h("span", { class: count > 0 && "warned" }, number(count));

// Sinks have no byte counters, and neither has a bridge on a system that can't count.
const hasTraffic = (one) => one.bytes_sent !== undefined;
const trafficOf = (one) => (hasTraffic(one) ? `${sizeText(one.bytes_sent + one.bytes_received)} in ${span(one.counted_seconds)}` : muted("–"));

// The broker's word `waiting` would be mistaken for waiting messages.
const stateOf = ({ state, error }) => pill(state === "waiting" ? "not connected" : state, state === "connected" && error ? "warn" : PILLS[state]);

function retryOutcome({ bridge, waiting, state }) {
  const messages = counted(waiting, "message");
  if (!waiting) return `Nothing is sent again: ${bridge} has no rejected message or dead letter that its topics match.`;
  if (RESUMABLE.includes(state)) return `${bridge} is ${state}, so nothing is sent yet. Press Resume, and it retries ${messages}.`;
  if (state !== "connected") return `${bridge} is not connected, so nothing is sent yet. It retries ${messages} once it has connected.`;
  return `${bridge} sends ${messages} again.`;
}

function buttonsOf({ bridge, state, set_aside: deadLetters, waiting, error }, outcome) {
  if (state === "on hold") return []; // only a reload gives the consent
  const send = (verb, done) => () => outcome.send("POST", pathOf("bridges", bridge, `/${verb}`), {}, done);
  const retry = send("retry", retryOutcome);
  const asksForRetry = Boolean(error?.includes("highway bridge retry"));
  return [
    (deadLetters + waiting > 0 || asksForRetry) && actionButton("Retry", bridge, { onclick: retry, title: "Send the rejected messages and dead letters again" }),
    RESUMABLE.includes(state)
      ? actionButton("Resume", bridge, { onclick: send("resume", `${bridge} is resumed.`) })
      : actionButton("Pause", bridge, { onclick: send("pause", `${bridge} is paused. Its messages wait in their logs, even beyond a default retention limit if there is room.`) }),
  ];
}

export class ForwardingPage {
  constructor(page) {
    document.title = "Forwarding · Highway";
    const outcome = new Outcome(() => this.table.reload());
    this.table = new Table({
      name: "stacked forwarders", columns: COLUMNS, placeholder: "Name, address or error", refreshMs: 3000,
      load: async (query, signal) => pageOf(await getPage("bridges", {}, signal), query, (one) => [one.bridge, one.address, one.error].join("\n"), ORDERS),
      keyOf: ({ bridge }) => bridge,
      createRow: plainRow((one) => [
        [h("a", { href: forwarderAddress(one.bridge) }, one.bridge), h("small", { class: "muted" }, [one.kind, one.address].filter(Boolean).join(" to "))],
        stateOf(one), backlogOf(one), ageOf(one), deadLettersOf(one), trafficOf(one), errorOf(one) ?? muted("–"), buttonsOf(one, outcome),
      ]),
      whyEmpty: ({ search }) => (search ? "No bridge or sink matches the search." : "The configuration has no bridges and no sinks. A gateway that sends to this broker is under Gateways."),
    });
    show(page, h("section", { class: "card" },
      h("div", { class: "head" }, h("h1", {}, "Forwarding"), h("span", { class: "spacer" }), this.table.search),
      this.table.problem, needs(), this.table.element, outcome.element));
    this.table.reload();
  }

  close() {
    this.table.close();
  }
}

function deadLetterParts({ log, from, to, reason }) {
  const offsets = from === to ? `offset ${from}` : `offsets ${from} to ${to}`;
  return [h("span", {}, reason), h("a", { class: "muted", href: messageAddress(log, from) }, `${offsets} of log ${log}`)];
}

function trafficFacts(one) {
  if (!hasTraffic(one)) return {};
  return { Sent: sizeText(one.bytes_sent), Received: sizeText(one.bytes_received), "Counted for": span(one.counted_seconds) };
}

const rejectedParts = ({ topic, reason }) => [h("span", { class: "mono" }, topic), h("span", {}, reason)];

// A log has several positions while new messages overtake its backlog. What a bridge keeps in memory has no log.
function backlogsByLog({ logs, lag_records: total }) {
  const sum = (places) => places.reduce((count, { lag }) => count + lag, 0);
  const rows = [...Map.groupBy(logs, ({ log }) => log)].map(([log, places]) => (
    { log, count: sum(places), isUpperBound: places.some((place) => place.lag_is_upper_bound) }));
  return total > sum(logs) ? [...rows, { log: null, count: total - sum(logs) }] : rows;
}

function backlogParts({ log, count, isUpperBound }) {
  return [
    log === null ? muted("Retained and status messages, in no log") : h("a", { href: `#/log/${encodeURIComponent(log)}` }, log),
    h("span", { class: "when" }, waitingCount(count, isUpperBound), count === 1 ? " message" : " messages"),
  ];
}

export class ForwarderPage extends DetailPage {
  constructor(page, name) {
    super(page, name, ["Forwarding", "#/forwarding"], needs());
  }

  load(signal) {
    return getIfKnown(pathOf("bridges", this.name), {}, signal);
  }

  describe(one) {
    if (one.absent) return { state: pill("unknown"), cards: [card("Bridge or sink", h("p", { class: "note" }, one.absent))] };
    return {
      state: stateOf(one),
      buttons: buttonsOf(one, this.outcome),
      facts: {
        [one.kind === "sink" ? "Sink to" : "Bridge to"]: one.address || "–",
        Backlog: [countOf(one), one.lag_records ? ` (${sizeText(one.lag_bytes)})` : null],
        Oldest: ageOf(one),
        Sends: intervalOf(one),
        Rate: `${rate(one.rate)} /s`,
        "Caught up in": one.catch_up_seconds === null ? null : span(one.catch_up_seconds),
        Delivered: number(one.acknowledged),
        "Dead letters": deadLettersOf(one),
        Lost: number(one.lost),
        Thinned: one.thinned ? number(one.thinned) : null,
        ...trafficFacts(one),
      },
      cards: [
        one.error && card("Last error", h("p", { class: "problem" }, errorOf(one))),
        listCard("Rejected topics, which are retried", one.waiting_topics, rejectedParts),
        listCard("Dead letters", one.set_aside_offsets, deadLetterParts, one.set_aside ? null : "None."),
        listCard("Dead letters from the other broker", one.set_aside_incoming ?? [], rejectedParts),
        one.state !== "on hold" && listCard("Backlog by log", backlogsByLog(one), backlogParts),
      ],
    };
  }
}
