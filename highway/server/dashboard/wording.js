// Rewords the broker's errors for a page. They are written for programs and terminals, so they cite the MQTT
// specification, and name the API's parameters and commands. A page's controls have other names.

const CLAUSES = / \((?:(?:3\.1\.1 |5\.0 )?\[MQTT-[\d.-]+\](?:, )?)+\)/g;

// Each rule is a pattern and its replacement. They are anchored, so that a quoted topic or payload stays as it is.
const RULES = [
  // a wildcard in a topic name ([MQTT-3.3.2-2], 3.1.1 [MQTT-4.7.1-1])
  [new RegExp(`^(.*?)${CLAUSES.source}$`, "s"), "MQTT doesn't allow $1"],
  // "for: a mute lasts", "time_zone: ..." and "OFFSET_GAP: log 'a' has no offset 7"
  [/^(?:[a-z_]+|[A-Z_]+): /, ""],
  // offset='x' is not a whole number
  [/^[a-z_]+=(?=\S+ |['"])/, ""],
  [/^(?:from|until) must be a time/, "the range must start and end at a time"],
  [/^topic has a wildcard: .*/, "the topic has a wildcard: name one topic"],
  [/(?<=[:;] )<from> is (?=earliest, latest)/, "write "],
  [/write step=month for/, "write month for"],
  [/ for `(?:increase|consumption)`(?=; use )/, " for this report"],
  [/(?<=use a longer step, )fewer points, /, ""],
  [/, or add `time_field=[^;]*/, ""],
  [/; or `hold=false`$/, ""],
  [/; or `highway query`$/, ""],
  [/; ask for `max`$/, '; set "Of each step" to max'],
  [/; `highway [a-z ]+` (?:shows all|lists the waiting messages)$/, ""],
];

export const withoutClauses = (text) => text.replace(CLAUSES, "");

export const plainWords = (detail) => RULES.reduce((text, [pattern, words]) => text.replace(pattern, words), detail);
