// The types of the modules in vendor/, from the npm packages that they are copied from.

declare module "*/vendor/xterm.mjs" {
  export { Terminal } from "@xterm/xterm";
}

declare module "*/vendor/addon-fit.mjs" {
  export { FitAddon } from "@xterm/addon-fit";
}

declare module "*/vendor/addon-unicode11.mjs" {
  export { Unicode11Addon } from "@xterm/addon-unicode11";
}
