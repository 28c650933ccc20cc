// The states of a topic and its alarms on values, as all pages show them.

import { h } from "./dom.js";
import { ago, fieldName, number, rounded } from "./format.js";

export const PILLS = { alarm: "bad", silent: "bad", overdue: "warn", refused: "warn", ok: "good" };

// Such as "2 alarm, 40 ok", for a page of devices or sensors.
export function stateCounts(states, complete) {
  const counts = Object.keys(PILLS).filter((state) => states[state]).map((state) => `${number(states[state])} ${state}`);
  return `${counts.join(", ") || "none"}${complete ? "" : " so far"}`;
}

// Such as "temp above -15 °C · began 12 min ago".
export function alarmLine({ field, state, limit, unit, since }) {
  const words = [fieldName(field), state === "equals" ? "is" : state, typeof limit === "number" ? rounded(limit) : String(limit), unit];
  return h("div", { class: "alarmed" }, `${words.filter(Boolean).join(" ")} \u00b7 began ${ago(since)}`);
}
