// Where the browser keeps the token: in this tab alone, or, if the user asks to stay logged in, for all tabs and across
// a restart. A tab's own token comes first.
//
// No tab can remove another tab's own token. So such a token is valid only while the browser has the same visit id as
// the tab, and Log out removes that id. This also reaches a tab that is asleep or closed, and is restored later.

const OF_TAB = "highway-token";
// A reverse proxy may serve several brokers under one origin, and each must get only its own token.
const KEPT = `highway-token ${location.pathname}`;
const ENTERED_AT = "highway-path"; // of the tab's own token
const VISIT = `highway-visit ${location.pathname}`;

// A kiosk browser may have no `localStorage`.
export const canStay = () => Boolean(localStorage);

function ownToken() {
  const path = sessionStorage.getItem(ENTERED_AT);
  return path && path !== location.pathname ? null : sessionStorage.getItem(OF_TAB);
}

export const currentToken = () => ownToken() || localStorage?.getItem(KEPT);

export const hasToken = () => Boolean(currentToken());

function forgetOwnToken() {
  for (const key of [OF_TAB, ENTERED_AT, VISIT]) sessionStorage.removeItem(key);
}

function keepOwnToken(token) {
  sessionStorage.setItem(ENTERED_AT, location.pathname);
  sessionStorage.setItem(OF_TAB, token);
}

function forgetTokens() {
  forgetOwnToken();
  localStorage?.removeItem(KEPT);
}

export function logIn(token, { stays }) {
  forgetTokens();
  if (stays) localStorage.setItem(KEPT, token);
  else keepOwnToken(token);
  location.reload();
}

// Leaves the own tokens of other tabs alone.
export function changeToken() {
  forgetTokens();
  location.reload();
}

export function logOut() {
  localStorage?.removeItem(VISIT);
  changeToken();
}

function joinVisit() {
  if (!canStay() || !ownToken() || sessionStorage.getItem(VISIT)) return;
  if (!localStorage.getItem(VISIT)) localStorage.setItem(VISIT, String(Math.random()));
  sessionStorage.setItem(VISIT, localStorage.getItem(VISIT));
}

// Forgets the tab's own token after Log out in another tab, and returns whether it did.
function leaveEndedVisit() {
  const own = sessionStorage.getItem(VISIT);
  const hasEnded = own !== null && own !== localStorage?.getItem(VISIT);
  if (hasEnded) forgetOwnToken();
  return hasEnded;
}

// Starts this tab anew when another one logs out, or changes the token that they share. A hidden tab doesn't poll, and
// would otherwise keep its data on display. Call this before the first request.
export function followOtherTabs() {
  leaveEndedVisit();
  joinVisit();
  const follow = ({ key }) => {
    if (leaveEndedVisit() || (key === KEPT && !ownToken())) location.reload();
  };
  addEventListener("storage", follow);
  addEventListener("pageshow", follow); // a page in the browser's cache for Back gets no events
}
