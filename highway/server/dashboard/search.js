// The search of a list: its field, and the tabs that take its text along.

import { currentAddress, listAddress } from "./address.js";
import { h } from "./dom.js";
import { hasWildcard, selects } from "./filters.js";
import { fillName, nameIn } from "./names.js";

const inAddress = (name) => new URLSearchParams(currentAddress().query).get(name);

// Returns a search field that begins with the search of the URL.
export function searchField(placeholder, oninput) {
  const field = h("input", { type: "search", id: "search", class: "wide", "aria-label": "Search", placeholder, spellcheck: "false", autocomplete: "off", oninput });
  fillName(field, inAddress("search") ?? "");
  return field;
}

export const searchIn = nameIn;

// Whether a search is a topic filter that matches a topic, ignoring case. `lists/topic_search.py` has the same rule.
export const matchesAsFilter = (search, topic) => hasWildcard(search) && selects(search.toLowerCase(), topic.toLowerCase());

// The tabs of the current page. `current` is the name of the one that the URL selects.
export class Tabs {
  // `titles` is by name, the default first.
  constructor(titles) {
    const names = Object.keys(titles);
    this.current = names.find((name) => name === inAddress("tab")) ?? names[0];
    const linkTo = (name) => h("a", { "aria-current": name === this.current && "true" }, titles[name]);
    this.links = names.map((name) => ({ tab: name === names[0] ? "" : name, link: linkTo(name) }));
    this.element = h("div", { class: "tabs" }, this.links.map(({ link }) => link));
  }

  // Gives the links their addresses, with the text of a search field.
  follow(field) {
    const update = () => {
      for (const { tab, link } of this.links) link.href = listAddress({ tab, search: searchIn(field) });
    };
    field.addEventListener("input", update);
    update();
  }
}
