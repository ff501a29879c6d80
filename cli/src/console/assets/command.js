// The CLI commands that the console offers for copying.

import { element } from "./dom.js";
import { read } from "./store.js";
import { panel } from "./widgets.js";

/** Quotes a word for a POSIX shell. @type {(word: string) => string} */
const quote = (word) => (/^[\w@+:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);

/**
 * A command for the console's cluster.
 * @param {string} verb
 * @param {(string | number)[]} operands
 * @param {Record<string, string | true>} options
 * @returns {HTMLElement}
 */
export function command(verb, operands = [], options = {}) {
  const flags = Object.entries(options).map(([name, value]) => {
    if (value === true) return `--${name}`;
    return `--${name}${value.startsWith("-") ? "=" : " "}${quote(value)}`;
  });
  const words = operands.map((operand) => quote(`${operand}`));
  // A name that starts with a dash would be read as an option.
  const hasDash = operands.some((operand) => `${operand}`.startsWith("-"));
  const before = ["tidewater", verb, ...(hasDash ? [] : words), ...flags].join(" ");
  const after = hasDash && ` -- ${words.join(" ")}`;
  const endpoint = read("actions").value?.endpoint;
  // The page clips a long list of endpoints, but a copy has all of them.
  const target = endpoint && [" ", element("span", { class: "endpoint" }, `--endpoint ${quote(endpoint)}`)];
  return commandText(before, target, after);
}

/** @type {(...text: Content[]) => HTMLElement} */
export function commandText(...text) {
  const code = element("code", {}, text);
  const copy = element("button", { type: "button", "aria-label": `Copy ${code.textContent}` }, "Copy");
  return element("span", { class: "command" }, code, copy);
}

/** @type {(commands: Record<string, Content>) => HTMLElement} */
export function actions(commands) {
  const rows = Object.entries(commands).filter(([, shown]) => shown);
  const items = rows.map(([name, shown]) => element("div", {}, element("dt", {}, name), element("dd", {}, shown)));
  const hint = element("span", { class: "note" }, "Replace the words in capitals.");
  return panel("Commands", hint, element("dl", { class: "actions" }, items));
}

/** Selects the command beside a button and copies it. @param {HTMLElement} button */
export async function copyCommand(button) {
  const code = /** @type {HTMLElement} */ (button.previousElementSibling);
  getSelection()?.selectAllChildren(code);
  // Browsers offer the clipboard only on localhost and over HTTPS.
  const copied = await navigator.clipboard?.writeText(code.textContent ?? "").then(
    () => true,
    () => false,
  );
  button.textContent = copied ? "Copied" : "Press Ctrl-C";
}
