// The commands that wait in the mailbox of a sensor's device. The card appears with the first one.

import { request, withQuery } from "./api.js";
import { h, put } from "./dom.js";
import { number } from "./format.js";
import { hiddenIfStopped } from "./guard.js";
import { nameInQuestion, visibleName } from "./names.js";
import { Outcome } from "./outcome.js";
import { muted, pill, timeAgo } from "./parts.js";
import { Refresher } from "./refresher.js";
import { showSteadily } from "./steady.js";

const SHOWN = 20;
const PAYLOAD_CHARS = 200;
const REFRESH_MS = 5000;

async function waiting(query, signal) {
  const response = await request(withQuery("mailbox", { ...query, limit: SHOWN }), { signal });
  return { commands: await response.json(), total: Number(response.headers.get("Highway-Total")) };
}

// The broker sends no text for a binary or a large payload.
function payloadOf({ payload, bytes }) {
  if (!payload) return `${number(bytes)} B`;
  return payload.length > PAYLOAD_CHARS ? `${payload.slice(0, PAYLOAD_CHARS)}\u2026` : payload;
}

function outcomeOf({ withdrawn, may_have_arrived: mayHaveArrived }) {
  if (!withdrawn) return "Nothing was withdrawn: the command no longer waits. Its device may have got it.";
  return mayHaveArrived ? "The command is withdrawn, but it was sent before, so its device may have it." : "The command is withdrawn.";
}

// `content` describes the command in the question.
export function withdrawButton(outcome, { id, topic }, content) {
  const onclick = async () => {
    if (!confirm(`Withdraw this command? It is never sent to its device again.\n\n${nameInQuestion(topic)}\n${content}`)) return;
    await outcome.send("DELETE", "mailbox", { topic, id }, outcomeOf);
  };
  return h("span", { class: "when" }, hiddenIfStopped("Withdraw", `${topic} ${id}`, { onclick }));
}

export class WaitingCommands {
  constructor(topic) {
    this.topic = topic;
    this.mayBeOfCommands = true; // whether commands may wait on the page's own topic
    this.names = null; // {client, user} of the topic's last publisher
    this.found = { commands: [], total: 0 };
    this.refresher = new Refresher((signal) => this.load(signal), () => REFRESH_MS);
    this.outcome = new Outcome(() => this.refresher.now());
    this.title = h("h2");
    this.problem = h("p", { class: "problem", role: "alert" });
    this.list = h("ul", { class: "lines" });
    this.element = h("section", { class: "card", id: "waiting-commands", hidden: true }, this.title, this.problem, this.list, this.outcome.element);
  }

  // `device` is the topic's row in the device list, if it has one.
  setDevice({ client = null, user = null } = {}) {
    if (this.names?.client === client && this.names.user === user) return;
    this.names = { client, user };
    this.refresher.now();
  }

  // A search by topic reads all commands of the broker, so it is repeated only while it finds some.
  async find(signal) {
    if (this.mayBeOfCommands) {
      const found = await waiting({ topic: this.topic }, signal);
      this.mayBeOfCommands = found.total > 0;
      if (found.total) return found;
    }
    return this.names.client || this.names.user ? waiting(this.names, signal) : { commands: [], total: 0 };
  }

  async load(signal) {
    try {
      this.found = await this.find(signal);
      put(this.problem, "");
      this.show();
    } catch (error) {
      if (!signal.aborted) put(this.problem, `These commands are not up to date: ${error.message}`);
    }
  }

  show() {
    const { commands, total } = this.found;
    if (total) this.element.hidden = false; // it then stays, so that the chart beside it keeps its width
    put(this.title, `Waiting commands: ${total > commands.length ? `the oldest ${commands.length} of ` : ""}${number(total)}`);
    showSteadily(this.list, commands.map((command) => this.line(command)));
  }

  showAges() {
    if (!this.element.hidden) this.show();
  }

  line(command) {
    const { topic, published_ms: publishedMs, may_have_arrived: mayHaveArrived } = command;
    return h("li", {},
      h("b", { class: "mono" }, visibleName(topic)), h("span", { class: "mono" }, payloadOf(command)), muted(timeAgo(publishedMs)),
      mayHaveArrived ? pill("may have arrived", "warn") : null,
      withdrawButton(this.outcome, command, payloadOf(command)));
  }

  close() {
    this.refresher.stop();
  }
}
