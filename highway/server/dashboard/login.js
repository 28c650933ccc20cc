// Where the browser keeps the token: in this tab alone, or, if the user asks to stay logged in, for all tabs and across
// a restart. A tab's own token comes first.

const OF_TAB = "highway-token";
// A reverse proxy may serve several brokers under one origin, and each must get only its own token.
const KEPT = `highway-token ${location.pathname}`;

// A kiosk browser may have no `localStorage`.
export const canStay = () => Boolean(localStorage);

export const currentToken = () => sessionStorage.getItem(OF_TAB) || localStorage?.getItem(KEPT);

export const hasToken = () => Boolean(currentToken());

function forgetTokens() {
  sessionStorage.removeItem(OF_TAB);
  localStorage?.removeItem(KEPT);
}

export function logIn(token, { stays }) {
  forgetTokens();
  if (stays) localStorage.setItem(KEPT, token);
  else sessionStorage.setItem(OF_TAB, token);
  location.reload();
}

export function logOut() {
  forgetTokens();
  location.reload();
}

// Starts this tab anew when another one changes the token that they share. A hidden tab doesn't poll, and would
// otherwise keep its data on display after Log out.
export function followOtherTabs() {
  addEventListener("storage", ({ key }) => {
    if (key === KEPT && !sessionStorage.getItem(OF_TAB)) location.reload();
  });
}
