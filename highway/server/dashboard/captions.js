// The words around a chart: its title, why it is empty, and what it has and leaves out.

import { badPeriods } from "./corrections.js";
import { counted, number, withMark } from "./format.js";
import { adviceForText, adviceForType, mayLackOnlyChanges, showsReadings } from "./held.js";
import { isDrawn } from "./panels.js";
import { partialStepsNote } from "./partial.js";
import { isTime } from "./period.js";
import { MAX_SERIES } from "./series.js";
import { sharesNote } from "./shares.js";
import { OWN_ZONE, decimalMarkOf, zoneOf } from "./zone.js";

export const NEEDS_STATE = 'A text field needs a state under "While value equals".';
const ONLY_CHANGES = "If this sensor reports only changes, set `only_changes: true` in its topic entry.";
const OUTSIDE_VALID = "outside the field's `valid` range";

const told = (faults, view) => faults.filter(([count]) => count).map(([count, what]) => `${withMark(number(count), decimalMarkOf(view))} ${what}`);

function whyUnconverted({ isState, unit }, { aggregate, equals }) {
  if (isState || (aggregate === "hours" && equals)) return "without a valid value";
  if (aggregate === "hours") return "in which it is neither a number nor true or false"; // the unit is that of the hours
  return unit ? `in which it is no number in ${unit}` : "in which it is no number";
}

// What an answer has and what it leaves out, a sentence for each series.
export function describe({ undated, future, series }, asked, isNamed, view) {
  const hasEnd = isTime(view.until);
  const ofAll = told([[undated, "without a valid time"], [future, `dated in the future${hasEnd ? "" : " and left out"}`]], view);
  const sentences = (series.length ? series : [{ ...asked, messages: 0 }]).slice(0, MAX_SERIES).map(({ topic, field, unit, messages, missing, outside_valid: outside = 0, unconverted, resets, isState, points, held, corrections, only_changes: onlyChanges }) => {
    const mayBeOmitted = onlyChanges && (points.length > 0 || held !== undefined || unconverted > 0); // an unchanged value still counts
    const lack = `${badPeriods({ corrections }).length ? "marked bad or " : ""}without ${field ? "this field" : "a number"}`;
    const faults = told([[mayBeOmitted ? 0 : missing - outside, lack], [outside, OUTSIDE_VALID], [unconverted, whyUnconverted({ isState, unit }, view)]], view);
    if (resets) faults.push(`${counted(resets, "counter reset")} assumed`);
    const name = isNamed ? `${[topic, field].filter(Boolean).join(" \u00b7 ")}: ` : "";
    return name + [withMark(counted(messages, "message"), decimalMarkOf(view)), ...faults].join(", ");
  });
  return series.length > 1 ? [...sentences, ...ofAll] : [[...sentences, ...ofAll].join(", ")];
}

// Returns a warning if the history has damaged blocks. It uses the maximum, because series of one log count the same
// blocks.
export function damageIn(answers) {
  const most = Math.max(0, ...answers.map((answer) => answer?.damaged ?? 0));
  return most ? [`Readings may be missing: the history has ${counted(most, "damaged block")} for this range.`] : [];
}

// Returns what a download lacks of a series, such as "3 outside the field's `valid` range"; "" if nothing.
export function leftOutOf(one, view) {
  const unconverted = showsReadings(view) ? 0 : one.unconverted; // a download of readings has texts too
  const faults = told([[one.outside_valid, OUTSIDE_VALID], [unconverted, whyUnconverted(one, view)]], view);
  return [...faults, ...(badPeriods(one).length ? ["the readings that are marked bad"] : [])].join(", ");
}

export function whyEmpty(series, view) {
  if (series.some((one) => badPeriods(one).length)) return "No valid readings: this range has a period that is marked bad. Choose a longer range, or another field.";
  const advice = adviceForText(series, view);
  if (advice) return `No numbers in this range. ${advice}`;
  if (view.aggregate === "consumption") return "No part of this range lies between two readings. Choose a longer one, or another field.";
  if (view.step && view.aggregate === "hours") return `No value is known in this range. Choose another range or field. ${NEEDS_STATE}`;
  if (series.some(({ isState, messages }) => isState && !messages)) return `No readings in this range. Choose a longer one. ${ONLY_CHANGES}`;
  const hasText = series.some(({ unconverted }) => unconverted);
  return `No numbers in this range${hasText ? ", and no states that a chart can show. Choose another range" : ". Choose a longer one"}, or another field.`;
}

// Returns the chart's title; empty if it shows only the page's own topic.
export function titleOf(series, view, ownTopic) {
  const topicsOf = (list) => [...new Set(list.map(({ topic }) => topic))];
  const sensors = topicsOf(series.filter(isDrawn));
  return sensors.every((topic) => topic === ownTopic) ? "" : `${counted(sensors.length, "sensor")}: ${topicsOf(view.series).join(", ")}`;
}

// Returns sentences about what the drawn series can't show by themselves.
export function explain(series, view, range) {
  const zone = zoneOf(view);
  const ofType = series.some(isDrawn) && adviceForType(series); // an empty chart has this advice in its place
  if (view.step) {
    const partial = partialStepsNote(series, zone);
    return [ofType, partial && `${partial}${series[0].isTotal ? " Their bars are pale, and their values have a *." : ""}`];
  }
  const hints = series.filter((one) => mayLackOnlyChanges(one, range[1])).map(({ label }) => label);
  return [ofType, ...series.map(sharesNote), hints.length && `${hints.join(", ")}: a blank means a long time without a reading. ${ONLY_CHANGES}`, zone !== OWN_ZONE && `The chart's times are in ${zone}.`];
}
