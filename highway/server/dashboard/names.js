// Topics and client ids are exact: "boiler/setpoint " is another topic than "boiler/setpoint".

const QUESTION_CHARS = 200;

export const hasOuterSpace = (name) => name !== name.trim();

// Quotes a name that would otherwise look like another one.
export const visibleName = (name) => (hasOuterSpace(name) ? JSON.stringify(name) : name);

// A name for `confirm` or `prompt`, where a very long one would push the rest of the question out of sight.
export function nameInQuestion(name) {
  return visibleName(name.length > QUESTION_CHARS ? `${name.slice(0, QUESTION_CHARS)}\u2026` : name);
}

// Puts a name into a text field. The field's `value` drops line breaks, so `defaultValue` keeps the exact name.
export function fillName(input, name) {
  input.defaultValue = name;
  input.value = name;
}

// Undoes `visibleName`. Spaces around a name without quotation marks come from pasting, and are dropped.
export function typedName(text) {
  const trimmed = text.trim();
  const quoted = /^"(.*)"$/.exec(trimmed)?.[1] ?? "";
  return hasOuterSpace(quoted) ? quoted : trimmed;
}

// Returns the name in a text field: exactly the one from `fillName`, unless the operator has edited it.
export function nameIn(input) {
  const isUnchanged = input.value === input.defaultValue.replace(/[\r\n]/g, "");
  return isUnchanged ? input.defaultValue : typedName(input.value);
}
