// The tab of the stored users and their claims. It changes nothing.

import { Problem, request, withQuery } from "./api.js";
import { h } from "./dom.js";
import { counted, number } from "./format.js";
import { visibleName } from "./names.js";
import { muted, pill, timeAgo } from "./parts.js";
import { ROWS, plainRow } from "./table.js";

const REFRESH_MS = 30_000; // the broker reads all users for each request
const SHOWN_VALUES = 20; // of each claim
const NO_PASSWORD_FILE = 409; // such a broker stores no users

async function loadUsers({ search, exact, skip }, signal) {
  try {
    const response = await request(withQuery("users", { [exact ? "value" : "search"]: search, skip, limit: ROWS }), { signal });
    return { users: await response.json(), total: Number(response.headers.get("Highway-Total")) };
  } catch (error) {
    if (error instanceof Problem && error.status === NO_PASSWORD_FILE) return { users: [], total: 0 };
    throw error;
  }
}

// The values that the search has found come first, so that a long list doesn't hide them.
function claimLine([claim, values], isFound) {
  const ordered = [...values.filter(isFound), ...values.filter((value) => !isFound(value))];
  const shown = ordered.slice(0, SHOWN_VALUES).map((value) => h(isFound(value) ? "mark" : "span", { class: "mono" }, visibleName(value)));
  const more = values.length > SHOWN_VALUES ? muted(`and ${number(values.length - SHOWN_VALUES)} more`) : null;
  return h("div", { class: "claim" }, muted(claim), shown, more);
}

function secretOf({ in_password_file: isInFile, locked, rotating, rotated_ms: rotatedMs }) {
  if (isInFile) return pill("hidden by the password file", "warn");
  if (locked) return pill("locked", "warn");
  if (rotating) return pill("new secret not used yet", "warn");
  return rotatedMs ? ["rotated ", timeAgo(rotatedMs)] : muted("current");
}

function cellsOf({ user, isFound }) {
  const claims = Object.entries(user.claims ?? {}).filter(([, values]) => values.length);
  return [h("b", {}, visibleName(user.name)), claims.length ? claims.map((claim) => claimLine(claim, isFound)) : muted("none"), timeAgo(user.since_ms), secretOf(user)];
}

// Returns the options of the tab's Table. `say` shows a status.
export function usersTab(say) {
  const exact = h("input", { type: "checkbox", value: "true" });
  return {
    name: "stacked users", placeholder: "User or a claim's value", refreshMs: REFRESH_MS,
    columns: [{ title: "User" }, { title: "Claims", class: "long" }, { title: "Created" }, { title: "Secret" }],
    filters: { exact },
    controls: h("label", { class: "check" }, exact, "Exact value"),
    async load(query, signal) {
      const { users, total } = await loadUsers(query, signal);
      const { search } = query;
      const isFound = (value) => Boolean(search) && (query.exact ? value === search : value.toLowerCase().includes(search.toLowerCase()));
      say(counted(total, "stored user"));
      return { rows: users.map((user) => ({ user, isFound })), total };
    },
    keyOf: ({ user }) => user.name,
    createRow: plainRow(cellsOf),
    whyEmpty: ({ search }) => (search ? "No stored user matches the search." : "There are no stored users. The users of a password file aren't listed."),
  };
}
