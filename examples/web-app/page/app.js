// Logs in at the provider, and shows which of the user's devices are online. index.html loads `mqtt` and `oidc`.

const ISSUER = "http://127.0.0.1:9000";
const CLIENT_ID = "web-app"; // the page's name at the provider
const BROKER = "ws://127.0.0.1:8083/mqtt";

const RETRY_MS = 2000;
// Reason codes of MQTT 5.
const TOKEN_REFUSED = 0x86;
const TAKEN_OVER = 0x8e;
const TOKEN_EXPIRED = 0xa0;

// The library uses the authorization code flow with PKCE, and keeps the tokens in the tab's session storage.
const provider = new oidc.UserManager({
  authority: ISSUER,
  client_id: CLIENT_ID,
  redirect_uri: location.origin + location.pathname,
  automaticSilentRenew: false, // a new token is of use only for a new connection
  requestTimeoutInSeconds: 10,
});

function showStatus(text) {
  document.querySelector("#status").textContent = text;
}

// Lists the devices, and returns each one's list item by its client id.
function showDevices(devices) {
  const items = new Map(devices.map((device) => [device, document.createElement("li")]));
  items.forEach((item, device) => (item.textContent = `${device}: unknown`));
  document.querySelector("#devices").replaceChildren(...items.values());
  return items;
}

function showEvent(item, event) {
  const state = event.online ? "online" : `offline (${event.reason})`;
  item.textContent = `${event.client}: ${state} since ${new Date(event.time_ms).toLocaleString()}`;
  item.className = event.online ? "online" : "";
}

// Shows the devices for as long as one connection lasts. Resolves with the reason code of its end, if there is one.
function watch(user) {
  const devices = [user.profile.devices ?? []].flat().map(String);
  const client = mqtt.connect(BROKER, {
    protocolVersion: 5,
    username: "token", // the broker takes the user name from the token
    password: user.access_token,
    reconnectPeriod: 0, // the library would reconnect with the expired token
  });
  client.on("connect", () => {
    showStatus(`Connected as ${user.profile.sub}`);
    const items = showDevices(devices);
    client.on("message", (_, payload) => {
      const event = JSON.parse(payload);
      showEvent(items.get(event.client), event);
    });
    // `-1` starts at a device's newest event, however old it is, and continues with the live events.
    for (const device of devices) {
      client.subscribe(`$replay/-1/$highway/connections/${device}`, { qos: 1 }, (error) => {
        if (error) items.get(device).textContent = `${device}: ${error.message}`;
      });
    }
  });
  return new Promise((resolve) => {
    client.on("disconnect", (packet) => resolve(packet.reasonCode));
    client.on("error", (error) => resolve(error.code));
    client.on("close", () => resolve());
  }).finally(() => client.end(true));
}

// Leaves the page for the provider's login form.
const logIn = () => provider.signinRedirect();

// Returns the user with a new token. If the login at the provider has ended, the user must log in again.
async function renew(user) {
  if (!user?.refresh_token) return logIn();
  try {
    return await provider.signinSilent();
  } catch (error) {
    if (error.error !== "invalid_grant") throw error;
    await provider.removeUser();
    return logIn();
  }
}

async function main() {
  if (new URLSearchParams(location.search).has("state")) {
    const answer = location.href;
    history.replaceState(null, "", location.pathname);
    await provider.signinRedirectCallback(answer);
  }
  let user = await provider.getUser();
  let ending;
  while (ending !== TAKEN_OVER) {
    try {
      if (!user || user.expired || ending === TOKEN_EXPIRED || ending === TOKEN_REFUSED) user = await renew(user);
      ending = await watch(user);
      if (ending === TOKEN_EXPIRED) continue;
      showStatus(ending === TOKEN_REFUSED ? "The broker refuses the token; see its log" : "No connection to the broker");
    } catch (error) {
      showStatus(`No token from the provider: ${error.message}`);
    }
    if (ending !== TAKEN_OVER) await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
  showStatus("This page is open in another tab. Reload to continue here.");
}

main().catch((error) => showStatus(`The login has failed: ${error.message}`));
