// The states of sessions and groups, as all pages show them, and the Overview's list of those that are behind.

import { clientAddress, groupAddress } from "./address.js";
import { getPage } from "./api.js";
import { CatchUpTimes, clientBacklog, groupBacklog } from "./catch-up.js";
import { h, put, showChanged } from "./dom.js";
import { number, span } from "./format.js";
import { pill, waitingCount } from "./parts.js";
import { BACKGROUND, Refresher } from "./refresher.js";

const REFRESH_MS = 5000;
const MOST = 8; // clients, and groups
const LATE_S = 5; // a group whose oldest message is younger is working, not behind

export function clientState({ state, is_stuck: isStuck, banned }) {
  if (banned) return pill("banned", "warn");
  if (isStuck) return pill("stuck", "bad");
  return { LIVE: pill("connected", "good"), CATCHUP: pill("catching up", "warn") }[state] ?? pill("offline");
}

export function groupState({ stuck, members_online: online, held_back: heldBack, waiting, oldest_age_seconds: ageS }) {
  if (stuck.length) return pill("stuck", "bad");
  if (!online) return pill("no member online", waiting ? "warn" : "");
  if (heldBack) return pill("held back", "warn");
  return ageS >= LATE_S ? pill("behind", "warn") : pill("working", "good");
}

const isBehind = (group) => group.stuck.length > 0 || (group.waiting > 0 && (!group.members_online || group.oldest_age_seconds >= LATE_S));

export class BehindList {
  constructor() {
    this.catchUp = new CatchUpTimes();
    this.list = h("ul", { class: "lines" });
    this.note = h("p", { class: "note" });
    this.more = h("a", { href: "#/clients?state=behind", class: "muted", hidden: true });
    this.element = h("section", { class: "card", id: "readers" },
      h("div", { class: "head" }, h("h2", {}, "Readers that are behind"), this.more), this.list, this.note);
    this.refresher = new Refresher((signal) => this.load(signal), () => REFRESH_MS, BACKGROUND);
  }

  // Begins to poll with the first state, which says whether there are groups to ask for.
  update({ groups }) {
    const isNews = this.groupCount === undefined || Boolean(groups) !== Boolean(this.groupCount);
    this.groupCount = groups;
    if (isNews) this.refresher.now();
  }

  async load(signal) {
    try {
      const [answer, groups] = await Promise.all([
        getPage("clients", { state: "behind", limit: MOST }, signal),
        this.groupCount ? getPage("groups", { limit: MOST }, signal) : [],
      ]);
      this.set(answer, groups.filter(isBehind));
    } catch (error) {
      if (!signal.aborted) put(this.note, `This list is not up to date: ${error.message}`);
    }
  }

  set({ clients, total, complete }, groups) {
    this.catchUp.note([...clients.map(clientBacklog), ...groups.map(groupBacklog)]);
    showChanged(this.list,
      groups.map((one) => this.line(groupBacklog(one), groupAddress(one.group), groupState(one), one.oldest_age_seconds ? `, the oldest for ${span(one.oldest_age_seconds)}` : null)),
      clients.map((one) => this.line(clientBacklog(one), clientAddress(one.client), clientState(one))));
    put(this.more, total > clients.length ? `all ${number(total)} clients` : "");
    this.more.hidden = total <= clients.length;
    put(this.note, !complete ? "Still counting\u2026" : clients.length || groups.length ? "" : "No client or group is behind.");
  }

  line({ name, waiting, isUpperBound }, href, state, detail) {
    const catchUpTime = this.catchUp.of(name);
    return h("li", { "data-reader": name }, h("a", { class: "name", href }, name), state,
      h("span", { class: "when" }, waitingCount(waiting, isUpperBound), " waiting", detail, catchUpTime && `, ${catchUpTime} to go`));
  }

  close() {
    this.refresher.stop();
  }
}
