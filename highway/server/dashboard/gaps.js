// Gaps: ranges of offsets without messages. Only a gap that may be a loss is a warning.

import { h } from "./dom.js";
import { number, toMinute } from "./format.js";

const TITLES = { "unclean-stop": "Crash", corruption: "Damage", retention: "Retention", skipped: "Skipped" };

const levelOf = (gap) => (gap.reason === "corruption" ? "error" : gap.may_be_loss ? "warning" : "harmless");

// An item for a list of the class `attention`.
export function gapLine(gap) {
  const offsets = gap.from === gap.to ? `offset ${number(gap.from)}` : `offsets ${number(gap.from)} to ${number(gap.to)}`;
  return h("li", { class: levelOf(gap) },
    h("b", {}, TITLES[gap.reason] ?? gap.reason),
    h("span", {}, `${gap.meaning[0].toUpperCase()}${gap.meaning.slice(1)} `, h("small", { class: "muted" }, `(${gap.log ? `log ${gap.log}, ` : ""}${offsets})`)),
    gap.when_ms ? h("span", { class: "when" }, toMinute(gap.when_ms)) : null);
}

// A few words about a log's `incident` in the broker's state.
export function incidentNote(gap) {
  if (!gap) return h("span", { class: "muted" }, "none");
  const words = { error: "damaged messages", warning: "possible, in a crash", harmless: "none in the crash" };
  const kind = { error: "alarmed", warning: "warned", harmless: "muted" };
  return h("span", { class: kind[levelOf(gap)], title: gap.meaning }, words[levelOf(gap)], h("small", {}, toMinute(gap.when_ms)));
}
