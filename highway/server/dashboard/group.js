// The page of one group of a shared subscription: its members, its next messages, and what blocks it.

import { disconnectButton } from "./actions.js";
import { pathOf } from "./api.js";
import { CatchUpTimes, groupBacklog } from "./catch-up.js";
import { DetailPage, getIfKnown, listCard, messageLink, messageParts } from "./detail.js";
import { h } from "./dom.js";
import { counted, number, span, toSecond } from "./format.js";
import { actionButton, needsNote } from "./guard.js";
import { card, clientLink, muted, pill, waitingCount } from "./parts.js";
import { clientState, groupState } from "./readers.js";

function skippedParts({ log, offset, time_ms: timeMs, deliveries }) {
  return [muted(toSecond(timeMs)), h("span", {}, messageLink(log, offset), `, ${deliveries ? `after ${number(deliveries)} failed deliveries` : "by an operator"}`)];
}

function skipOutcome({ text, client, disconnected }) {
  if (!client) return `Skipped ${text}.`;
  if (disconnected) return `Skipped ${text}. ${client} had it, and was disconnected so that it can take the next message.`;
  return `Skipped ${text}. ${client} has it, and may still work on it. To disconnect that client, press Disconnect under Members.`;
}

export class GroupPage extends DetailPage {
  constructor(page, group) {
    super(page, group, ["Groups", "#/clients?tab=groups"], needsNote("Skip and Disconnect need"));
    this.catchUp = new CatchUpTimes();
  }

  async load(signal) {
    const group = await getIfKnown(pathOf("groups", this.name), {}, signal);
    this.catchUp.note([groupBacklog(group)]);
    return group;
  }

  describe(group) {
    if (group.absent) return { state: pill("no group"), cards: [card("Group", h("p", { class: "note" }, group.absent))] };
    const nextParts = (message) => [...messageParts(message), message.client === null ? null : h("span", {}, "at ", clientLink(message.client)), this.skipButton(message)];
    return {
      state: groupState(group),
      facts: {
        Waiting: waitingCount(group.waiting, group.waiting_is_upper_bound),
        "Waiting for their topic": group.ordered ? number(group.waiting_for_topic) : null,
        Unacknowledged: number(group.unacknowledged),
        Oldest: group.oldest_age_seconds ? span(group.oldest_age_seconds) : null,
        "Caught up in": this.catchUp.of(group.group),
        "Members online": `${number(group.members_online)} of ${number(group.members)}`,
        Subscription: h("span", { class: "mono" }, group.topic),
        Ordered: group.ordered ? "one message of each topic at a time" : null,
        "Skips a message": group.max_deliveries ? `after ${number(group.max_deliveries)} deliveries` : null,
      },
      cards: [
        group.stuck.length > 0 && card("Stuck",
          h("p", { class: "problem" }, "Members keep disconnecting without acknowledging a message. Repair the members, or skip the message."),
          h("ul", { class: "lines" }, group.stuck.map((message) => h("li", {}, messageParts(message), muted(counted(message.connections, "failed connection")), this.skipButton(message))))),
        group.held_back > 0 && card("Held back", h("p", { class: "warned" }, `No online member may read the topics of ${counted(group.held_back, "message")}. Check the access rules.`)),
        listCard("Next messages", group.next, nextParts, "None."),
        listCard("Members", group.clients, (member) => this.memberParts(member), "None."),
        listCard("Skipped messages", group.skipped.toReversed(), skippedParts),
      ],
    };
  }

  memberParts({ client, online, unacknowledged, standing_by: isStandingBy, banned }) {
    return [
      clientLink(client), online ? pill(isStandingBy ? "standing by" : "connected", "good") : clientState({ banned }), muted(`${number(unacknowledged)} unacknowledged`),
      online ? h("span", { class: "when" }, disconnectButton(this.outcome, client)) : null,
    ];
  }

  skipButton({ log, offset, text }) {
    const onclick = async () => {
      if (!confirm(`Drop this message for the whole group? No member will get it again.\n\n${text}`)) return;
      await this.outcome.send("POST", pathOf("groups", this.name, "/skip"), { log, offset }, skipOutcome);
    };
    return h("span", { class: "when" }, actionButton("Skip", text, { onclick }));
  }
}
