// .ci/lint-scripts sets NODE_PATH, because the packages are installed outside the checkout.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { ignores: ["broker/**"], languageOptions: { globals: globals.node } },
  { files: ["broker/**", "jepsen/**", "tests/console/**"], languageOptions: { globals: globals.browser } },
];
