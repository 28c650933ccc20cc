// Disables the buttons that the broker would refuse, and says what they need.

import { getPromptly, setToken } from "./api.js";
import { h, show } from "./dom.js";

function askForAnotherToken() {
  setToken("");
  location.reload();
}

// The explanation for each value of `lacks` in the broker's permissions response.
const NEEDS = {
  "full token": () => ["the token of ", h("code", {}, "http: token:"), ". This tab has the read-only one. ",
    h("button", { type: "button", onclick: askForAnotherToken }, "Enter another token")],
  "configured token": () => ["a token, because this broker has logins or access rules. Set ", h("code", {}, "http: token: {file: ...}"),
    " and run ", h("code", {}, "highway reload"), "."],
};

let count = 0;

// Disables the buttons in `content` if permissions are missing. Insert `element` in place of `content`, and `note`
// nearby.
export class Guard {
  // `subject` begins the sentence, as in "Publish needs". `lacks` are the keys of NEEDS that stop these buttons.
  constructor(subject, content, lacks = Object.keys(NEEDS)) {
    this.subject = subject;
    this.lacks = lacks;
    count += 1;
    this.note = h("div", { class: "needs", id: `needs-${count}`, hidden: true });
    this.element = h("fieldset", { "aria-describedby": this.note.id }, content);
  }

  set(lack) {
    if (lack === this.lack) return;
    this.lack = lack;
    const isStopped = this.lacks.includes(lack);
    this.element.disabled = isStopped;
    this.note.hidden = !isStopped;
    show(this.note, isStopped ? [`${this.subject} `, ...NEEDS[lack]()] : []);
  }
}

// Asks the broker. Without an answer the buttons stay as they are; the page shows the lost connection.
export async function checkPermissions(...guards) {
  const permissions = await getPromptly("rights").catch(() => null);
  if (permissions) guards.forEach((guard) => guard.set(permissions.lacks));
}
