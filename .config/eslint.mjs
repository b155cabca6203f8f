import js from "../target/tools/web/node_modules/@eslint/js/src/index.js";

// TypeScript reports undefined names, and it knows the browser's globals.
export default [js.configs.recommended, { rules: { "no-undef": "off" } }];
