// What needs attention: the summaries of the alarms, and a line for each other problem.

import { clientAddress, forwarderAddress, groupAddress } from "./address.js";
import { h, showChanged } from "./dom.js";
import { ago, toMinute, withLocalTimes } from "./format.js";
import { Summaries, isSummarised } from "./summaries.js";
import { withoutClauses, withoutCommands } from "./wording.js";

const TITLES = { task: "Failed task", stopped: "Log stopped" }; // for kinds whose own name is too vague as a title
// The API's kind `bridge` also covers sinks and absent gateways.
const FORWARDING_TITLES = { bridge: "Bridge", sink: "Sink", client: "Gateway" };

// By the kind of a problem's subject: the address of its page, and that of its list.
const PAGES = {
  bridge: { addressOf: forwarderAddress, list: "#/forwarding" },
  sink: { addressOf: forwarderAddress, list: "#/forwarding" },
  group: { addressOf: groupAddress, list: "#/clients?tab=groups" },
  client: { addressOf: clientAddress, list: "#/clients" },
};

// The page on which an operator can act on a problem, if there is one.
function pageFor({ subject }) {
  const pages = PAGES[subject?.kind];
  if (!pages) return undefined;
  return subject.name === null ? pages.list : pages.addressOf(subject.name);
}

function titleOf({ kind, subject }) {
  if (kind === "bridge") return FORWARDING_TITLES[subject?.kind] ?? "Forwarding";
  return TITLES[kind] ?? kind[0].toUpperCase() + kind.slice(1);
}

// The broker words problems for a terminal, so replace the CLI advice and the clause numbers, and show local times.
function problemLine(item) {
  const href = pageFor(item);
  const text = withLocalTimes(withoutClauses(withoutCommands(item.text)));
  return h("li", { class: item.level, "data-kind": item.kind }, h("b", {}, titleOf(item)),
    h("span", {}, text, href ? [" ", h("a", { href, "aria-description": item.subject?.name }, "Show")] : null),
    item.when_ms ? h("span", { class: "when", title: toMinute(item.when_ms) }, ago(item.when_ms)) : null);
}

export class AttentionList {
  constructor() {
    this.problems = [];
    this.summaries = new Summaries();
    this.errors = h("ul", { class: "attention" });
    this.warnings = h("ul", { class: "attention" });
    this.calm = h("div");
    this.element = h("div", { id: "attention" }, this.summaries.urgent, this.errors, this.summaries.others, this.warnings, this.calm);
  }

  // `items` is `attention` of the broker's state.
  set(items) {
    this.problems = items.filter((item) => !isSummarised(item));
    this.showProblems();
    showChanged(this.calm, !items.length && h("div", { class: "calm" }, "Nothing needs attention"));
    this.summaries.set(items);
  }

  showProblems() {
    showChanged(this.errors, this.problems.filter(({ level }) => level === "error").map(problemLine));
    showChanged(this.warnings, this.problems.filter(({ level }) => level !== "error").map(problemLine));
  }

  close() {
    this.summaries.close();
  }
}
