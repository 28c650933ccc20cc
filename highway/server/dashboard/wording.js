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
];

// Advice to run a command, and the page's way to do the same. A command stays where no page can do its job.
const COMMANDS = [
  [/; `highway [a-z ]+` (?:shows all(?: groups)?|lists the (?:waiting|next) messages)$/, ""],
  [/`highway status` says why$/, "the Overview says why"],
  [/ with `highway groups skip`$/, " on the group's page"],
  [/skip it with `highway sessions skip`, or end a clean session with `highway sessions disconnect`$/, "skip it on the client's page, or disconnect a client with a clean session"],
  [/; see(?: UNACKED in)?: highway (?:status|devices --silent|(?:sessions|groups|retained) list|(?:bridge|sink) show \S+)$/, ""],
  [/: highway sessions show .+$/s, ""],
  [/; `highway groups show` lists the offsets\.(.*?) ?To fetch the latest, run: highway tail .*$/s, "; its page links to them.$1"],
  [/run: highway groups skip .*$/s, "skip it on the group's page."],
  [/run: highway sessions skip .*$/s, "skip it on the client's page."],
  [/run: highway sessions disconnect .*$/s, "disconnect the client."],
  [/run: highway mailbox withdraw .*$/s, "withdraw it on the client's page."],
  [/run: highway bridge retry \S+$/, "press Retry under Forwarding."],
];

const reworded = (original, rules) => rules.reduce((text, [pattern, words]) => text.replace(pattern, words), original);

export const withoutCommands = (text) => reworded(text, COMMANDS);

export const withoutClauses = (text) => text.replace(CLAUSES, "");

export const plainWords = (detail) => withoutCommands(reworded(detail, RULES));
