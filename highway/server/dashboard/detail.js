// The frame of the page of one client, group, bridge or sink.

import { messageAddress } from "./address.js";
import { Problem, getPage } from "./api.js";
import { h, put, show, showChanged } from "./dom.js";
import { number, toSecond } from "./format.js";
import { Outcome } from "./outcome.js";
import { card, factsOf, muted } from "./parts.js";
import { Refresher } from "./refresher.js";
import { showSteadily } from "./steady.js";

const REFRESH_MS = 3000;

// Like `getPage`, but returns {absent: why} if the broker doesn't know the subject.
export async function getIfKnown(path, query, signal) {
  try {
    return await getPage(path, query, signal);
  } catch (error) {
    if (error instanceof Problem && error.status === 404 && error.body.title) return { absent: error.message };
    throw error;
  }
}

// A card with a line for each item; none if there are no items and no words for that.
export function listCard(title, items, partsOf, ifNone = null) {
  if (!items.length) return ifNone && card(title, h("p", { class: "note" }, ifNone));
  return card(title, h("ul", { class: "lines" }, items.map((item) => h("li", {}, partsOf(item)))));
}

export const messageLink = (log, offset) => h("a", { href: messageAddress(log, offset), title: "Show this message" }, `offset ${offset} of log ${log}`);

// The time, topic, payload, size and place of a waiting message. A deleted message has only the broker's words.
export function messageParts({ time_ms: timeMs, topic, payload, payload_bytes: bytes, log, offset, text, command }) {
  if (topic === null) return [h("span", {}, text)];
  const place = log === null ? (command ? "command" : "retained") : messageLink(log, offset);
  return [
    timeMs ? muted(toSecond(timeMs)) : null, h("span", { class: "mono" }, topic),
    payload ? h("b", { class: "mono payload", title: payload }, payload) : null, muted([`${number(bytes)} B, `, place]),
  ];
}

// A subclass has `load(signal)`, which returns its data, and `describe(data)`, which returns
// {state, buttons, facts, cards}. A card is drawn again only if it changes, so that a refresh swallows no click.
export class DetailPage {
  // `back` is the [title, address] of the list. `needs` is the note about disabled buttons.
  constructor(page, name, [listTitle, listAddress], needs) {
    document.title = `${name} · Highway`;
    this.name = name;
    this.outcome = new Outcome(() => this.refresher.now());
    [this.state, this.buttons] = [h("span"), h("div", { class: "group" })];
    this.problem = h("p", { class: "problem", role: "alert" });
    this.facts = h("dl", { class: "facts" });
    this.slots = [];
    this.element = h("div", { class: "details" }, h("section", { class: "card" },
      h("div", { class: "head" }, h("a", { class: "muted", href: listAddress }, listTitle), h("h1", { class: "mono" }, name), this.state, h("span", { class: "spacer" }), this.buttons),
      this.problem, needs, this.facts));
    show(page, h("div", { class: "frame" }, this.element, this.outcome.element));
    this.refresher = new Refresher((signal) => this.refresh(signal), () => REFRESH_MS);
    this.refresher.now();
  }

  async refresh(signal) {
    try {
      this.data = await this.load(signal);
      this.showAges();
      put(this.problem, "");
    } catch (error) {
      if (!signal.aborted) put(this.problem, `This page is not up to date: ${error.message}`);
    }
    this.element.classList.toggle("outdated", Boolean(this.problem.textContent));
  }

  showAges() {
    if (!this.data) return;
    const { state, buttons = [], facts = {}, cards } = this.describe(this.data);
    showChanged(this.state, state);
    showChanged(this.buttons, buttons);
    showChanged(this.facts, factsOf(facts));
    while (this.slots.length < cards.length) this.slots.push(this.element.appendChild(h("div")));
    const lastWithButtons = this.slots.findLastIndex((slot) => slot.querySelector("[data-action]"));
    this.slots.forEach((slot, at) => (at <= lastWithButtons ? showSteadily : showChanged)(slot, cards[at]));
  }

  close() {
    this.refresher.stop();
  }
}
