// Keeps rows in their places after a click on a row's button, so that an operator can work down a list.
//
// The click changes the data: an acknowledged alarm sorts last, and a lifted ban is gone. If the rows followed at once,
// the next button would move away from the pointer, and clicks.js would suspend it. So for a while, the page is
// "steady": lists keep their order, nothing shrinks, and a row that has left its list stays, greyed out.
//
// Only a click starts this, so a parked mouse delays nothing. The keyboard doesn't aim at a place, and ends it.

import { h, showChanged } from "./dom.js";

const STEADY_MS = 8000; // enough to read the next row; a new alarm is listed last for this long
const ROWS = "tr, .lines li, .desk .line";

let timer = null;
let pins = []; // animations that hold sizes; unlike a style, `showChanged` doesn't take them for new content
const redraws = new Map(); // element -> the function that brings it up to date

export const isSteady = () => timer !== null;

// Calls `redraw` when the page stops being steady. A later call for the same element replaces this one.
export function redrawLater(element, redraw) {
  redraws.set(element, redraw);
}

export function releaseRows() {
  clearTimeout(timer);
  timer = null;
  for (const pin of pins) pin.cancel();
  pins = [];
  const due = [...redraws.values()];
  redraws.clear();
  for (const redraw of due) redraw();
}

// Like `showChanged`, for rows without keys. A steady page keeps the old rows, and greys out those whose action is gone.
export function showSteadily(parent, content) {
  if (!isSteady()) {
    showChanged(parent, content);
    return;
  }
  const buttonsIn = (element) => [...element.querySelectorAll("[data-action]")];
  const actions = new Set(buttonsIn(h("div", {}, content)).map(({ dataset }) => dataset.action));
  for (const button of buttonsIn(parent)) button.closest(ROWS).inert = !actions.has(button.dataset.action);
  redrawLater(parent, () => showChanged(parent, content));
}

function sizeToKeep(element) {
  const { width, height } = element.getBoundingClientRect();
  if (element.matches("th")) return { width: `${width}px` };
  // A table row ignores `min-height`, and takes `height` as its minimum.
  return getComputedStyle(element).display === "table-row" ? { height: `${height}px` } : { minHeight: `${height}px` };
}

function holdRows() {
  clearTimeout(timer);
  timer = setTimeout(releaseRows, STEADY_MS);
  const elements = [...document.querySelectorAll("body, .head, .facts, .list th, .list tr")];
  const sizes = elements.map(sizeToKeep);
  for (const pin of pins) pin.cancel();
  // A single keyframe would blend a column's percentage with the pixels, and a table treats such a width as `auto`.
  pins = elements.map((element, at) => element.animate([sizes[at], sizes[at]], { fill: "forwards" }));
}

// The listener runs after the button's own, so the time in a confirmation dialog doesn't count.
export function steadyRowsAfterClicks() {
  addEventListener("click", ({ target, detail }) => {
    const button = target.closest("[data-action]");
    if (!button) return;
    const isByPointer = detail > 0;
    if (isByPointer && button.closest(ROWS)) holdRows();
    else releaseRows();
  });
}
