// Runs a page's actions, and shows how the last one ended. Every change at the broker goes through here.
//
// A request is never aborted: a frozen broker still carries it out when it wakes up, so a second attempt would act
// twice. The action's button stays pending until then; see `once` in clicks.js.

import { NoAnswer, Problem, request, withQuery } from "./api.js";
import { h, put } from "./dom.js";
import { PATIENCE_MS, connection, isDisconnected } from "./freshness.js";

const QUICK_MS = 500; // an answer within this time needs no word of waiting
const IN_VIEW_MS = 20_000; // then a success stops covering the list; a refusal stays in view
const READING_MS = 10_000; // a doubt is shown at least this long, and until the broker is back
const OWN_WARNING = /199 highway ("(?:[^"\\]|\\.)*")/; // a proxy may add warnings of its own
const WAITING = "Waiting for the broker\u2026";
const OVERDUE = "Still waiting for the broker. The action may not have happened yet; don't repeat it.";
const UNANSWERED = "The broker didn't answer, so this action may not have happened. Check before you repeat it.";

// The broker's own errors have a title. A proxy's 502 or 504 has none, and the broker may have got the request.
const isUnanswered = (error) => error instanceof NoAnswer || (error instanceof Problem && error.status >= 500 && !error.body.title);

// Returns the answer's JSON, if it has any, and the text of its `Warning` header, if it has one.
async function change(method, path, body) {
  const response = await request(path, { method, body });
  const quoted = response.headers.get("Warning")?.match(OWN_WARNING)?.[1];
  const answer = response.status === 204 ? null : await response.json().catch(() => Promise.reject(new NoAnswer()));
  return { answer, warning: quoted && JSON.parse(quoted) };
}

export const withNote = (sentence, warning) => (warning ? `${sentence} Note: ${warning}.` : sentence);

export class Outcome {
  // `reload` refreshes the page's data. Insert `element` after the buttons: there it moves no row, and sticks to the
  // bottom of the window. With `isInForm`, it is a plain line instead.
  constructor(reload, { isInForm = false } = {}) {
    this.reload = reload;
    this.element = h("p", { class: "note", role: "status", id: !isInForm && "outcome" });
    this.timers = [];
    this.onRestored = () => this.say("");
  }

  // `done` is the sentence for a success. If the answer can mean something else, such as that nothing was left to do,
  // it is a function that gets the answer and the broker's warning. Return the promise to the button's `once`.
  async send(method, path, query, done, body) {
    this.say("");
    this.after(QUICK_MS, () => this.show(WAITING, "note"));
    this.after(PATIENCE_MS, () => this.show(OVERDUE, "problem"));
    try {
      const { answer, warning } = await change(method, withQuery(path, query), body);
      this.say(typeof done === "function" ? await done(answer, warning) : withNote(done, warning));
    } catch (error) {
      if (isUnanswered(error)) this.doubt(UNANSWERED);
      else this.fail(error.message);
    }
    if (this.element.isConnected) this.reload();
  }

  // For a form that only reads. `load` returns the sentence about what it has found.
  async read(load) {
    this.say("");
    this.after(QUICK_MS, () => this.show(WAITING, "note"));
    try {
      this.say(await load());
    } catch (error) {
      if (isUnanswered(error)) this.doubt(error.message);
      else this.fail(error.message);
    }
  }

  say(text) {
    this.replace(text, "note");
    this.after(IN_VIEW_MS, () => this.element.classList.remove("in-view"));
  }

  fail(text) {
    this.replace(text, "problem");
  }

  // The text goes once the broker is back, because the page then shows what is true.
  doubt(text) {
    this.fail(text);
    this.after(READING_MS, () => (isDisconnected() ? connection.addEventListener("restored", this.onRestored) : this.say("")));
  }

  // Shows a text, and cancels what was to follow the one before.
  replace(text, kind) {
    this.timers.splice(0).forEach(clearTimeout);
    connection.removeEventListener("restored", this.onRestored);
    this.show(text, kind);
  }

  show(text, kind) {
    put(this.element, text);
    this.element.className = `${kind} in-view`;
  }

  after(ms, act) {
    this.timers.push(setTimeout(act, ms));
  }
}
