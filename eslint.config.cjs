// `make check-web` runs ESLint from the cache, and sets NODE_PATH so that these modules are found.
const js = require("@eslint/js");
const { defineConfig, globalIgnores } = require("eslint/config");
const globals = require("globals");
const typescript = require("typescript-eslint");

module.exports = defineConfig(
  globalIgnores([
    "**/target/",
    "**/.*/",
    "crates/server/dashboard/vendor/",
    "docs/",
    "typescript/dist/",
    "typescript/src/api.ts",
  ]),
  js.configs.recommended,
  { rules: { eqeqeq: ["error", "smart"], "no-var": "error", "prefer-const": "error" } },
  { files: ["**/*.{ts,mts}"], extends: [typescript.configs.strict] },
  { files: ["crates/server/dashboard/**"], languageOptions: { globals: globals.browser } },
  { ignores: ["crates/server/dashboard/**"], languageOptions: { globals: globals.node } },
  // These tests pass functions to the page.
  { files: ["cluster/tests/dashboard/**"], languageOptions: { globals: globals.browser } },
);
