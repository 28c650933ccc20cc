// Where the browser keeps the token: in this tab alone, or, if the user asks to stay logged in, for all tabs and across
// a restart. A tab's own token comes first.
//
// No tab can remove another tab's own token. So such a token is valid only while the browser has the same visit id as
// the tab, and Log out removes that id. This also reaches a tab that is asleep or closed, and is restored later.

const OF_TAB = "highway-token";
// A reverse proxy may serve several brokers under one origin, and each must get only its own token.
const KEPT = `highway-token ${location.pathname}`;
const VISIT = `highway-visit ${location.pathname}`;

// A kiosk browser may have no `localStorage`.
export const canStay = () => Boolean(localStorage);

export const currentToken = () => sessionStorage.getItem(OF_TAB) || localStorage?.getItem(KEPT);

export const hasToken = () => Boolean(currentToken());

function forgetOwnToken() {
  sessionStorage.removeItem(OF_TAB);
  sessionStorage.removeItem(VISIT);
}

function forgetTokens() {
  forgetOwnToken();
  localStorage?.removeItem(KEPT);
}

export function logIn(token, { stays }) {
  forgetTokens();
  if (stays) localStorage.setItem(KEPT, token);
  else sessionStorage.setItem(OF_TAB, token);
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
  if (!canStay() || !sessionStorage.getItem(OF_TAB) || sessionStorage.getItem(VISIT)) return;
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
    if (leaveEndedVisit() || (key === KEPT && !sessionStorage.getItem(OF_TAB))) location.reload();
  };
  addEventListener("storage", follow);
  addEventListener("pageshow", follow); // a page in the browser's cache for Back gets no events
}
