// The addresses of the pages, and the view of a chart that they keep:
// #/log/LOG/TOPIC?period=&from=&until=&step=&aggregate=&equals=&time_zone=&day_start=&decimal=&topic=&field=&topic=&field=

// These URL parameters match those of the history API. `period`, such as last-month, replaces `from` and `until`.
// `decimal` is the decimal mark of the readings and their downloads: point or comma.
const SETTINGS = ["period", "from", "until", "step", "aggregate", "equals", "time_zone", "day_start", "decimal"];

function decoded(part) {
  try {
    return decodeURIComponent(part);
  } catch {
    return part; // a hand-typed URL may contain an unescaped %
  }
}

// In a query, + stands for a space. But somebody who types it as a whole topic level, or in a time's offset, means a +.
const TYPED_PLUS = /(?<=[=/]|%2F)\+(?=$|[&/]|%2F)|(?<=:\d\d)\+(?=\d\d)/gi;

// Writes a space as %20, so that it can't be taken for a typed +.
const queryOf = (settings) => String(new URLSearchParams(settings)).replaceAll("+", "%20");

export function currentAddress() {
  const [path, query = ""] = location.hash.split(/\?(.*)/s);
  const [, kind, name = "", ...levels] = path.split("/");
  return { path, kind, name: decoded(name), topic: decoded(levels.join("/")), query: query.replace(TYPED_PLUS, "%2B") };
}

export function topicAddress(log, topic) {
  return `#/log/${encodeURIComponent(log)}/${encodeURIComponent(topic)}`;
}

export const messageAddress = (log, offset) => `#/log/${encodeURIComponent(log)}?offset=${offset}`;
export const clientAddress = (client) => `#/clients/${encodeURIComponent(client)}`;
export const groupAddress = (group) => `#/groups/${encodeURIComponent(group)}`;
export const forwarderAddress = (name) => `#/forwarding/${encodeURIComponent(name)}`;
export const sensorsAddress = (search) => `#/sensors?${queryOf({ search })}`;

// Where an alarm leads: to Gateways for a health problem or a connection state, otherwise to its sensor's page. A topic
// without a log has only its row on Sensors.
export function alarmedAddress({ topic, log, problem, gateway }) {
  const search = problem ? /([^/]*)\/?\$SYS\/health$/.exec(topic)?.[1] : gateway;
  if (search !== undefined) return `#/gateways?${queryOf({ search })}`;
  return log ? topicAddress(log, topic) : sensorsAddress(topic);
}

// The address of the current page with other settings, of which empty ones are left out.
export function listAddress(settings) {
  const query = queryOf(Object.entries(settings).filter(([, value]) => value));
  return `${currentAddress().path}?${query}`.replace(/\?$/, "");
}

// Saves a list's search, filters, order and page in the URL, so that Back from a sensor's page restores them.
export function keepList(settings) {
  history.replaceState(null, "", listAddress(settings));
}

// A view has the SETTINGS, and `series`: [{topic, field}]. An empty text stands for the default.
export function currentView() {
  const query = new URLSearchParams(currentAddress().query);
  const series = [];
  for (const [name, value] of query) {
    if (name === "topic") series.push({ topic: value, field: "" });
    if (name !== "field") continue;
    const last = series.at(-1);
    if (last && !last.field) last.field = value;
    else series.push({ topic: last?.topic ?? "", field: value }); // another field of the same topic
  }
  return { ...Object.fromEntries(SETTINGS.map((name) => [name, query.get(name) ?? ""])), series };
}

// Saves a view in the URL. It adds a browser history entry, unless `replaces` is true.
export function keepView(view, replaces) {
  const settings = SETTINGS.filter((name) => view[name]).map((name) => [name, view[name]]);
  const series = view.series.flatMap(({ topic, field }) => [["topic", topic], ["field", field]]);
  const readable = (value) => encodeURIComponent(value).replace(/%(2F|3A|40)/g, decodeURIComponent);
  const query = [...settings, ...series].map(([name, value]) => `${name}=${readable(value)}`).join("&");
  history[replaces ? "replaceState" : "pushState"](null, "", `${currentAddress().path}?${query}`);
}
