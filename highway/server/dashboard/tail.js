// The live tail: polls a log for the records that are new since the previous answer.

import { getPromptly, isFinal, pathOf, withQuery } from "./api.js";
import { browserMs } from "./clock.js";
import { PATIENCE_MS } from "./freshness.js";
import { LIVE, Refresher } from "./refresher.js";

const POLL_MS = 1000;

// Follows a log until `signal` is aborted. `onAnswer` gets {records, skipped}, and whether the tail has just started or
// was interrupted. After an error, the tail starts again at the log's end, because the same range might fail again.
export function followLog(log, filter, signal, onAnswer, onError) {
  let position = {};
  let answeredMs = -Infinity;
  const load = async (attempt) => {
    const path = withQuery(pathOf("logs", log, "/tail"), { ...filter, ...position });
    try {
      const answer = await getPromptly(path, attempt);
      onAnswer(answer, browserMs() - answeredMs > PATIENCE_MS);
      position = { offset: answer.next_offset };
      answeredMs = browserMs();
    } catch (error) {
      if (attempt.aborted) return;
      position = {};
      answeredMs = -Infinity;
      if (isFinal(error)) refresher.stop();
      onError(error);
    }
  };
  const refresher = new Refresher(load, () => POLL_MS, LIVE);
  signal.addEventListener("abort", () => refresher.stop());
  // A hidden tab doesn't poll, which interrupts the tail.
  document.addEventListener("visibilitychange", () => { answeredMs = -Infinity; }, { signal });
  refresher.now();
}
