// Loads the values of a download as the sensors published them. A chart's own points are downsampled and converted.

import { jsonLines, withQuery } from "./api.js";
import { number } from "./format.js";
import { isCounted } from "./period.js";

const MAX_VALUES = 5_000_000; // about 500 MB in the browser, and five times what a spreadsheet opens
const ATTEMPTS = 3;
const TOO_MANY = `The download would have more than ${number(MAX_VALUES)} rows. Choose a shorter range, a longer step or fewer sensors.`;
const INCOMPLETE = "The download was interrupted, so nothing was saved. Try again.";

// Returns {byTopic, count, damaged} with the values of the wanted `topics`, or null if the broker asks for a new attempt.
async function loadOnce(query, topics, mostValues, signal) {
  const byTopic = new Map(topics.map((topic) => [topic, []]));
  let count = 0;
  for await (const { topic, values, damaged, complete } of jsonLines(withQuery("published", query), signal)) {
    if (!values) return complete ? { byTopic, count, damaged } : null;
    if (!byTopic.has(topic)) continue;
    count += values.length;
    if (count > mostValues) throw new Error(TOO_MANY);
    byTopic.get(topic).push(...values);
  }
  throw new Error(INCOMPLETE);
}

async function load(query, topics, mostValues, signal) {
  for (let attempt = 0; attempt < ATTEMPTS; attempt += 1) {
    const reading = new AbortController();
    const abort = () => reading.abort();
    signal.addEventListener("abort", abort);
    try {
      const found = await loadOnce(query, topics, mostValues, reading.signal);
      if (found) return found;
    } catch (error) {
      throw error instanceof TypeError ? new Error(INCOMPLETE) : error; // `fetch` reports a lost connection so
    } finally {
      abort(); // frees the broker's query slot after an error
      signal.removeEventListener("abort", abort);
    }
  }
  throw new Error(INCOMPLETE);
}

// Returns the last of the sorted values of each step. As in the chart, a text doesn't replace a number.
function lastOfSteps(values) {
  const last = new Map();
  for (const value of values) {
    if (value.text === undefined || last.get(value.step)?.number === undefined) last.set(value.step, value);
  }
  return [...last.values()].map((value) => ({ ...value, time: value.step }));
}

// Returns a series of `withHeldValues` with `heldPoint`: its `held` value as it was published.
export async function withHeldPoint(one, signal) {
  if (one.held === undefined) return one;
  const { topic, field, heldMs } = one;
  const { byTopic } = await load({ topic, field, from: `@${heldMs}`, until: `@${heldMs + 1}` }, [topic], MAX_VALUES, signal);
  return { ...one, heldPoint: lastOfSteps(byTopic.get(topic))[0] };
}

// Returns the broker's `answers` for the series of a view, with published values as their points: {time, number} or
// {time, text}, and perhaps a `unit`. `range` has the parameters of the range and its steps.
export async function withPublished(answers, asked, range, signal) {
  let valuesLeft = MAX_VALUES;
  const filled = [];
  for (const [at, answer] of answers.entries()) {
    const points = new Map(); // series -> its points
    let { damaged } = answer;
    // Without a chosen field, each topic of a filter has its own default.
    for (const field of new Set(answer.series.map((one) => one.field).filter(Boolean))) {
      const series = answer.series.filter((one) => one.field === field);
      const topics = series.map((one) => one.topic);
      // One topic is less to read than its filter, but "last 100" counts the messages of the whole filter.
      const topic = topics.length > 1 || isCounted(range) ? asked[at].topic : topics[0];
      const found = await load({ ...range, topic, field }, topics, valuesLeft, signal);
      valuesLeft -= found.count;
      damaged = Math.max(damaged, found.damaged);
      for (const one of series) {
        const values = found.byTopic.get(one.topic).sort((earlier, later) => earlier.time - later.time);
        points.set(one, range.step ? lastOfSteps(values) : values);
      }
    }
    filled.push({ ...answer, damaged, series: answer.series.map((one) => ({ ...one, points: points.get(one) ?? [] })) });
  }
  return filled;
}
