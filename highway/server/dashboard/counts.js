// The number of topics in each state. Each count is a button that filters the list.
// A hot sensor that has gone silent counts under both `alarm` and `silent`.

import { h, put } from "./dom.js";
import { number } from "./format.js";
import { PILLS } from "./states.js";

const ALL = "";

export class StateCounts {
  // Insert `element`, and give `filter` to the Table, which keeps its value in the URL.
  constructor() {
    const states = [ALL, ...Object.keys(PILLS)];
    this.filter = h("select", {}, states.map((value) => h("option", { value })));
    this.buttons = states.map((state) => (
      h("button", { type: "button", class: PILLS[state], value: state, onclick: () => this.choose(state) }, h("b", {}, "\u2026"), " ", state || "all")));
    this.element = h("div", { class: "counts", role: "group", "aria-label": "State" }, this.buttons);
  }

  choose(state) {
    this.filter.value = state;
    this.filter.dispatchEvent(new Event("change"));
  }

  // `states` has the number of topics by state, and `withAlarms` that of all topics with an alarm on a value.
  set(states, withAlarms) {
    const total = Object.values(states).reduce((sum, count) => sum + count, 0);
    const counts = { ...states, [ALL]: total, alarm: withAlarms };
    for (const button of this.buttons) {
      const count = counts[button.value];
      put(button.firstChild, number(count));
      button.classList.toggle("none", !count);
      button.ariaPressed = String(button.value === this.filter.value);
    }
  }
}
