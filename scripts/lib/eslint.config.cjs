// The settings of eslint in scripts/lint.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { files: ["server/**/*.js"], languageOptions: { globals: globals.browser } },
  { files: ["integration/**/*.js"], languageOptions: { sourceType: "commonjs", globals: globals.node } },
];
