// Remembers where the operator was on a page, so that Back and Forward return there.
//
// The browser can't do that by itself: when it restores the position, the page's rows haven't arrived yet.

const INPUTS = ["wheel", "touchstart", "pointerdown", "keydown"];

const places = new Map(); // by the key of a history entry
let returning = new AbortController();

// The object in which the current page may keep its state. A browser without the Navigation API keeps nothing.
export function currentPlace() {
  const key = window.navigation?.currentEntry?.key;
  if (!key) return {};
  if (!places.has(key)) places.set(key, {});
  return places.get(key);
}

export function rememberPlaces() {
  window.navigation?.addEventListener("navigate", ({ navigationType }) => {
    if (navigationType !== "replace") currentPlace().top = scrollY;
  });
}

// Scrolls to the remembered position, or to the top. It follows the growing `page` until it is there, or the operator acts.
export function returnToPlace(page) {
  const { top = 0 } = currentPlace();
  returning.abort();
  returning = new AbortController();
  const { signal } = returning;
  const observer = new ResizeObserver(() => {
    scrollTo(0, top);
    if (scrollY >= top - 1) returning.abort();
  });
  signal.addEventListener("abort", () => observer.disconnect());
  for (const input of INPUTS) addEventListener(input, () => returning.abort(), { signal, passive: true });
  scrollTo(0, top);
  if (top) observer.observe(page);
}
