// Requests to the broker. If it requires a token, this browser tab remembers it.

import { PATIENCE_MS } from "./freshness.js";

const TOKEN = "highway-token";
const RECONNECT_MS = 1000;

export class Problem extends Error {
  constructor(status, body) {
    super(body.detail || body.title || `status ${status}`);
    this.status = status;
    this.body = body;
  }
}

export function setToken(token) {
  sessionStorage.setItem(TOKEN, token);
}

export async function request(path, options = {}) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = { "Highway-Compress": "true", ...(token && { Authorization: `Bearer ${token}` }) };
  const response = await fetch(`api/v1/${path}`, { ...options, headers, cache: "no-store" });
  if (!response.ok) throw new Problem(response.status, await response.json().catch(() => ({})));
  return response;
}

export async function get(path) {
  return (await request(path)).json();
}

// Like `get`, with a timeout. Use it for polling, where hung requests would use up the browser's six connections.
export async function getPromptly(path) {
  const attempt = new AbortController();
  const timer = setTimeout(() => attempt.abort(), PATIENCE_MS);
  try {
    return await (await request(path, { signal: attempt.signal })).json();
  } finally {
    clearTimeout(timer);
  }
}

async function* linesOf(response, separator, onData = () => {}) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) break;
    onData();
    const parts = (rest + value).split(separator);
    rest = parts.pop();
    yield* parts;
  }
  if (rest) yield rest;
}

// Yields the records of a log as they arrive.
export async function* records(log, query, signal) {
  const response = await request(`logs/${encodeURIComponent(log)}/records?${new URLSearchParams(query)}`, { signal });
  for await (const line of linesOf(response, "\n")) {
    if (line) yield JSON.parse(line);
  }
}

// Reads one connection's events until it ends. A cut network closes no connection, so silence is an error too.
async function readEvents(path, signal, onEvent, onOpen) {
  const attempt = new AbortController();
  const abort = () => attempt.abort();
  let timer;
  const restartTimer = () => {
    clearTimeout(timer);
    timer = setTimeout(abort, PATIENCE_MS);
  };
  signal.addEventListener("abort", abort);
  restartTimer();
  try {
    const response = await request(path, { signal: attempt.signal });
    onOpen();
    for await (const block of linesOf(response, "\n\n", restartTimer)) {
      const fields = Object.fromEntries(block.split("\n").map((line) => line.split(/: (.*)/s, 2)));
      if (fields.event) onEvent(fields.event, JSON.parse(fields.data));
    }
  } catch (error) {
    throw attempt.signal.aborted ? new Error("The broker doesn't answer.") : error;
  } finally {
    clearTimeout(timer);
    signal.removeEventListener("abort", abort);
    abort();
  }
}

// Whether retrying is pointless. The broker's own errors have a title; a proxy's 404 or 429 has none, and may be
// temporary.
const isFinal = (error) => error instanceof Problem && (error.status === 401 || (error.status < 500 && Boolean(error.body.title)));

// Server-sent events through fetch, because EventSource can't send a token. Reconnects until `signal` is aborted.
export async function listen(path, signal, onEvent, onState) {
  while (!signal.aborted) {
    const error = await readEvents(path, signal, onEvent, () => onState(true)).catch((failure) => failure);
    if (signal.aborted) return;
    onState(false, error);
    if (isFinal(error)) return;
    await new Promise((resolve) => setTimeout(resolve, RECONNECT_MS));
  }
}
