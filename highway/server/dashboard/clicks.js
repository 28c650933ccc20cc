// Makes a click do what the operator saw, and only once. It covers every button that has the attributes of `aimedAt`.
//
// A refresh can put another button under the pointer between the decision to click and the click: rows are sorted anew,
// a line appears above a table, or Pause becomes Resume. Such a button ignores the pointer until a person can have
// noticed. The buttons' places on the screen decide, so the cause of a move doesn't matter. Freezing a list under the
// pointer instead would hide new alarms on a wall display with a parked mouse. The operator's own click moves no
// row; see steady.js.
//
// The keyboard needs no such pause, because the focus never passes to another action; see `show` in dom.js.

const REACTION_MS = 1000;
const BUTTONS = "[data-action]";
const SUSPENDED = { pointerEvents: "none", borderStyle: "dashed", borderColor: "currentColor" };

const pending = new Set(); // the actions that wait for the broker's answer
let places = []; // {button, action, box} of each button that is shown
let vacated = []; // {action, box, untilMs} of the places that buttons have just left

// Returns the attributes of a button that does `verb` to `target`. A screen reader reads the target after the label.
export function aimedAt(verb, target) {
  const action = `${verb} ${target}`;
  return { "data-action": action, "aria-description": target, "aria-disabled": pending.has(action) && "true" };
}

// Unlike `disabled`, `aria-disabled` leaves the keyboard focus on the button.
function setPending(action, isPending) {
  if (isPending) pending.add(action);
  else pending.delete(action);
  for (const button of document.querySelectorAll(BUTTONS)) {
    if (button.dataset.action !== action) continue;
    if (isPending) button.setAttribute("aria-disabled", "true");
    else button.removeAttribute("aria-disabled");
  }
}

// Returns an event handler that calls `act`, unless the promise of an earlier call is still pending. That holds for all
// buttons with the same verb and target, because a refresh may draw a button anew.
export function once(verb, target, act) {
  const action = `${verb} ${target}`;
  return async (event) => {
    event.preventDefault();
    if (pending.has(action)) return;
    setPending(action, true);
    try {
      await act();
    } finally {
      setPending(action, false);
    }
  };
}

function measure() {
  const buttons = [...document.querySelectorAll(BUTTONS)];
  const all = buttons.map((button) => ({ button, action: button.dataset.action, box: button.getBoundingClientRect() }));
  places = all.filter(({ box }) => box.width > 0);
}

const keyOf = ({ action, box }) => `${box.x} ${box.y} ${action}`;

const overlap = (one, other) => one.left < other.right && other.left < one.right && one.top < other.bottom && other.top < one.bottom;

// Unlike a class, an animation ends by itself, and `showChanged` doesn't take it for new content.
const suspend = (button, durationMs) => button.animate([SUSPENDED, SUSPENDED], durationMs);

const isSuspended = (button) => button.getAnimations().length > 0;

function suspendDisplacingButtons() {
  const before = places;
  measure();
  const nowMs = performance.now();
  const current = new Set(places.map(keyOf));
  vacated = vacated.filter(({ untilMs }) => untilMs > nowMs);
  for (const { action, box } of before.filter((place) => !current.has(keyOf(place)))) {
    vacated.push({ action, box, untilMs: nowMs + REACTION_MS });
  }
  for (const { button, action, box } of places) {
    const displaced = vacated.findLast((place) => place.action !== action && overlap(place.box, box));
    if (displaced) suspend(button, displaced.untilMs - nowMs);
  }
}

// The operator expects the moves of scrolling and resizing, and aims anew. Buttons that are suspended stay so.
function forgetPlaces() {
  vacated = [];
  measure();
}

// `event.detail` counts the clicks of a double click, and is 0 for the keyboard.
function checkClick(event) {
  const button = event.target.closest(BUTTONS);
  if (!button || event.detail === 0) return;
  if (event.detail > 1 || isSuspended(button)) {
    event.preventDefault();
    event.stopPropagation();
  } else {
    suspend(button, REACTION_MS); // a slow double click arrives as two single clicks
  }
}

// In a form's field, Enter presses the form's button.
function ignoreHeldEnter(event) {
  if (event.repeat && event.key === "Enter" && event.target.closest(`${BUTTONS}, form`)) event.preventDefault();
}

export function guardClicks() {
  new MutationObserver(suspendDisplacingButtons).observe(document.body, { subtree: true, childList: true, attributeFilter: ["hidden"] });
  addEventListener("scroll", forgetPlaces, { capture: true });
  addEventListener("resize", forgetPlaces);
  addEventListener("click", checkClick, { capture: true });
  addEventListener("keydown", ignoreHeldEnter, { capture: true });
}
