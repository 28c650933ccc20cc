// The number of topics in each state. Each count is a button that filters the list.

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

  // `counts` has the number of topics by state.
  set(counts) {
    const total = Object.values(counts).reduce((sum, count) => sum + count, 0);
    for (const button of this.buttons) {
      const count = button.value === ALL ? total : counts[button.value];
      put(button.firstChild, number(count));
      button.classList.toggle("none", !count);
      button.ariaPressed = String(button.value === this.filter.value);
    }
  }
}
