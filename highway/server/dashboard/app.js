// Shows the page for the address, and reads the stream of events that all pages use.

import { currentAddress } from "./address.js";
import { Problem, listen, setToken } from "./api.js";
import { ClientsPage } from "./clients.js";
import { DevicesPage } from "./devices.js";
import { h, put, show } from "./dom.js";
import { span } from "./format.js";
import { PATIENCE_MS, noteDisconnected, noteState, showFreshness } from "./freshness.js";
import { LogPage } from "./log.js";
import { Overview } from "./overview.js";
import { SensorsPage } from "./sensors.js";
import { TreePage } from "./tree.js";

const HOUR_MS = 3_600_000;
const STEP_MS = 5000; // between two samples, as in the history that the broker sends

const KEEP_RATES = 60;
const TICK_MS = 1000;

const page = document.getElementById("page");
const health = document.getElementById("health");
const uptime = document.getElementById("uptime");
// The data of all pages. `samples`: [time_ms, received, sent, dropped] of the last hour. `latest`: the two newest samples, one
// second apart. `state`: the newest overview. `rates`: messages a second of each log in the last minute.
const model = { samples: [], latest: [], rates: new Map(), state: null };
let shown = null;
let shownPath = null;
let clockOffsetMs = Infinity; // The smallest difference between the page's clock and the broker's uptime on this connection.

function route() {
  // Without a page in the URL, open Sensors if any topic entry has `fields`. That is known from the first state event.
  if (!location.hash) {
    if (!model.state) return;
    history.replaceState(null, "", model.state.has_fields ? "#/sensors" : "#/");
  }
  const { path, kind, log, topic } = currentAddress();
  if (path === shownPath && shown instanceof LogPage) {
    shown.followAddress();
    return;
  }
  shownPath = path;
  if (shown) shown.close();
  page.replaceChildren();
  if (kind === "log" && log) shown = new LogPage(page, log, topic);
  else if (kind === "sensors") shown = new SensorsPage(page);
  else if (kind === "topics") shown = new TreePage(page);
  else if (kind === "devices") shown = new DevicesPage(page);
  else shown = kind === "clients" ? new ClientsPage(page) : new Overview(page);
  const current = shown instanceof Overview ? "#/" : `#/${kind}`;
  for (const link of document.querySelectorAll("nav a")) link.ariaCurrent = link.getAttribute("href") === current ? "page" : null;
  if (model.state) shown.update(model);
  scrollTo(0, 0);
}

function setHealth(text, kind) {
  put(health, text);
  health.className = `pill ${kind}`;
}

// On a slow link, state events queue up and arrive ever later. Throwing makes `listen` reconnect, which drops the
// queue.
function checkDelay(state) {
  const offsetMs = performance.now() - state.uptime_seconds * 1000;
  clockOffsetMs = Math.min(clockOffsetMs, offsetMs);
  if (offsetMs - clockOffsetMs > PATIENCE_MS) throw new Error("The broker's state arrives too late.");
}

function onEvent(event, value) {
  if (event === "history") {
    model.samples = value;
    model.latest = value.slice(-1);
    return;
  }
  if (event === "rates") model.rates = new Map(Object.entries(value));
  if (event !== "state") return;
  checkDelay(value);
  noteState();
  const before = model.state;
  model.state = value;
  addSample([value.time_ms, value.publish_received, value.publish_sent, value.publish_dropped]);
  addRates(before, value);
  const worst = value.attention.some((item) => item.level === "error");
  if (!value.writable) setHealth("read-only", "bad");
  else if (value.attention.length) setHealth("needs attention", worst ? "bad" : "warn");
  else setHealth("taking messages", "good");
  put(uptime, `up ${span(value.uptime_seconds)}`);
  if (shown && location.hash) shown.update(model);
  else route();
}

function addSample(sample) {
  const { samples, latest } = model;
  if (latest.length && sample[0] <= latest.at(-1)[0]) return;
  model.latest = [...latest.slice(-1), sample];
  // Replace the last sample every second, until it is a whole step after the one before it.
  if (samples.length > 1 && samples.at(-1)[0] - samples.at(-2)[0] < STEP_MS) samples.pop();
  samples.push(sample);
  while (samples[0][0] < sample[0] - HOUR_MS) samples.shift();
}

function addRates(before, now) {
  if (!before || now.time_ms <= before.time_ms) return;
  const ends = new Map(before.logs.map((log) => [log.log, log.log_end_offset]));
  for (const { log, log_end_offset: end } of now.logs) {
    if (!ends.has(log)) continue;
    const rates = model.rates.get(log) || model.rates.set(log, []).get(log);
    rates.push((Math.max(0, end - ends.get(log)) * 1000) / (now.time_ms - before.time_ms));
    if (rates.length > KEEP_RATES) rates.shift();
  }
}

function askForToken() {
  const input = h("input", { type: "password", class: "wide", autocomplete: "off", required: true });
  const form = h("form", { class: "card controls" },
    h("label", {}, "This broker requires a token", input),
    h("button", { class: "main" }, "Connect"),
    h("p", { class: "note" }, "The configuration has it under http: token."));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    setToken(input.value);
    location.reload();
  });
  show(page, form);
  input.focus();
}

function onState(connected, error) {
  if (error instanceof Problem && error.status === 401) {
    setHealth("token required", "warn");
    askForToken();
  } else if (connected) {
    clockOffsetMs = Infinity;
  } else {
    setHealth("no connection", "bad");
    noteDisconnected();
  }
}

// Ages keep counting without an answer from the broker.
function tick() {
  if (document.hidden) return;
  showFreshness();
  shown?.showAges?.();
}

addEventListener("hashchange", route);
setInterval(tick, TICK_MS);
route();
listen("events", new AbortController().signal, onEvent, onState);
