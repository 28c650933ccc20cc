// Forms to publish a message, and to list and delete retained messages.

import { get, request } from "./api.js";
import { h, put, show } from "./dom.js";
import { day, number } from "./format.js";
import { Guard } from "./guard.js";

const text = (attributes) => h("input", { class: "wide mono", spellcheck: "false", autocomplete: "off", ...attributes });
const counted = (count) => `${number(count)} retained ${count === 1 ? "message" : "messages"}`;

// Returns an event handler that shows the sentence which `act` returns, or its error.
function reporting(outcome, act) {
  return async (event) => {
    event.preventDefault();
    put(outcome, "");
    try {
      put(outcome, await act());
      outcome.className = "note";
    } catch (error) {
      put(outcome, error.message);
      outcome.className = "problem";
    }
  };
}

export class PublishCard {
  constructor() {
    this.topic = text({ required: true });
    this.payload = text();
    this.qos = h("select", {}, ["0", "1", "2"].map((qos) => h("option", { selected: qos === "1" }, qos)));
    this.retain = h("select", {}, h("option", { value: "false" }, "no"), h("option", { value: "true" }, "yes"));
    const outcome = h("p", { class: "note", role: "status" });
    this.guard = new Guard("Publish needs", h("button", { class: "main" }, "Publish"));
    this.element = h("section", { class: "card", id: "publish" },
      h("div", { class: "head" }, h("h2", {}, "Publish a message")),
      h("form", { class: "controls", onsubmit: reporting(outcome, () => this.publish()) },
        h("label", {}, "Topic", this.topic), h("label", {}, "Payload", this.payload), h("label", {}, "QoS", this.qos), h("label", {}, "Retain", this.retain),
        this.guard.element),
      this.guard.note, outcome);
  }

  async publish() {
    const topic = this.topic.value.trim();
    const query = new URLSearchParams({ topic, qos: this.qos.value, retain: this.retain.value });
    await request(`publish?${query}`, { method: "POST", body: this.payload.value });
    return `Published on ${topic}.`;
  }
}

export class RetainedCard {
  constructor() {
    const outcome = h("p", { class: "note", role: "status" });
    this.listed = null; // the filter and the number of the messages that are shown; only those can be deleted
    this.filter = text({ placeholder: "#", oninput: () => { this.remove.hidden = true; } });
    this.remove = h("button", { type: "button", hidden: true, onclick: reporting(outcome, () => this.delete()) }, "Delete");
    this.guard = new Guard("Deleting them needs", this.remove);
    this.body = h("tbody");
    this.element = h("section", { class: "card", id: "retained" },
      h("div", { class: "head" }, h("h2", {}, "Retained messages")),
      h("form", { class: "controls", onsubmit: reporting(outcome, () => this.list()) },
        h("label", {}, "Topic filter", this.filter), h("button", { class: "main" }, "List"), this.guard.element),
      this.guard.note, outcome, h("table", { class: "stacked retained" }, this.body));
  }

  async list() {
    const topic = this.filter.value.trim() || "#";
    const { total, messages } = await get(`retained?${new URLSearchParams({ topic })}`);
    this.listed = { topic, total };
    this.remove.hidden = !total;
    show(this.body, messages.map((message) => h("tr", {},
      h("td", { class: "mono" }, message.topic),
      h("td", { class: "mono", "data-label": "Payload" }, message.payload ?? `binary, ${number(message.bytes)} B`),
      h("td", { class: "muted right", "data-label": "Stored" }, message.timestamp ? day(message.timestamp).slice(0, 19) : "–"))));
    return `${counted(total)}${total > messages.length ? `; these are the first ${messages.length}` : ""}.`;
  }

  async delete() {
    const { topic, total } = this.listed;
    if (!confirm(`Delete ${counted(total)}? Subscribers get an empty message on each topic.\n\n${topic}`)) return "Nothing was deleted.";
    const { deleted } = await (await request(`retained?${new URLSearchParams({ topic })}`, { method: "DELETE" })).json();
    await this.list();
    return `Deleted ${counted(deleted)}.`;
  }
}
