// The recommended rules of ESLint and typescript-eslint. `cargo xtask lint` sets PAGES to the folders of the web pages.

const js = require("@eslint/js");
const { defineConfig } = require("eslint/config");
const globals = require("globals");
const typescript = require("typescript-eslint");

const pages = process.env.PAGES.split(":").map((folder) => `${folder}/**`);

module.exports = defineConfig(
  js.configs.recommended,
  { files: ["**/*.{ts,mts,cts}"], extends: [typescript.configs.recommended] },
  { ignores: pages, languageOptions: { globals: globals.node } },
  // These tests pass functions to the browser.
  { files: [...pages, "tests/end-to-end/{console,dashboards}/**"], languageOptions: { globals: globals.browser } },
);
