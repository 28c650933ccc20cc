// Topic filters.

export const hasWildcard = (filter) => /[+#]/.test(filter);

// Whether a filter matches a topic. As in mutes, and unlike in MQTT, a lone `#` also matches topics that begin with
// `$`.
export function selects(filter, topic) {
  if (filter === "#") return true;
  if (/^[+#]/.test(filter) && topic.startsWith("$")) return false;
  const [wanted, levels] = [filter.split("/"), topic.split("/")];
  const isOpenEnded = wanted.at(-1) === "#";
  if (isOpenEnded) wanted.pop();
  const hasLength = isOpenEnded ? levels.length >= wanted.length : levels.length === wanted.length;
  return hasLength && wanted.every((level, at) => level === "+" || level === levels[at]);
}
