// An edge node that does what it is told: node sparkplug_script.js PORT
// It prints a line when it has connected. Each line of its input is JSON: a method of the client, and its arguments.
const readline = require("readline");
const sparkplug = require("sparkplug-client");

const client = sparkplug.newClient({
  serverUrl: `mqtt://127.0.0.1:${process.argv[2]}`, username: "node", password: "", groupId: "hall", edgeNode: "press", clientId: "press",
});
client.on("birth", () => console.log("connected"));
client.on("error", () => {}); // it connects again by itself
readline.createInterface({ input: process.stdin }).on("line", (line) => {
  const [method, ...args] = JSON.parse(line);
  client[method](...args);
}).on("close", () => process.exit());
