import js from "@eslint/js";
import globals from "globals";

export default [
  js.configs.recommended,
  { files: ["crates/tools/web/assets/*.js"], languageOptions: { sourceType: "script", globals: globals.browser } },
  // Tests also pass functions to the browser.
  { files: ["tests/browser/*.js"], languageOptions: { globals: { ...globals.node, ...globals.browser } } },
];
