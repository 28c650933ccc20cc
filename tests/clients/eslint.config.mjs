// The rules for all JavaScript in the repository: `make lint-js`. Paths are relative to the repository's root. This file
// is here because its imports are installed here.

import js from "@eslint/js";
import globals from "globals";

const DASHBOARD = "highway/server/dashboard";
const IN_BROWSER = [`${DASHBOARD}/**`, "examples/web-app/page/**", "packaging/manual/static/**"];
const NOT_OURS = [".building/", ".venv/", "build/", "dist/", "tests/clients/python_modules/", `${DASHBOARD}/vendor/`];

// These files are older than the rules. Don't add to the lists.
const EXEMPT_MODULES = [
  "actions", "address", "alarm-page", "alarms", "api", "app", "attention", "calendar", "chart", "client", "clients",
  "csv", "detail", "dom", "downloads", "drops", "filters", "format", "forwarding", "freshness", "gaps", "group",
  "guard", "held", "history", "log", "marks", "messages", "outages", "overview", "panels", "parts", "past", "period",
  "readers", "refresher", "sensor", "sensors", "series", "shapes", "states", "table", "tail", "tree",
];
const EXEMPT_FILES = [
  "examples/reader_with_offset.mjs", "examples/web-app/page/app.js", "examples/web-app/provider.mjs",
  "tests/clients/exchange.js", "tests/clients/sparkplug_node.js", "tests/clients/sparkplug_script.js",
];

export default [
  { ignores: [...NOT_OURS, ...EXEMPT_FILES, ...EXEMPT_MODULES.map((name) => `${DASHBOARD}/${name}.js`)] },
  js.configs.recommended,
  { rules: { eqeqeq: "error", "no-shadow": "error", "no-var": "error", "prefer-const": "error" } },
  { files: IN_BROWSER, languageOptions: { globals: globals.browser } },
  { ignores: IN_BROWSER, languageOptions: { globals: globals.node } },
];
