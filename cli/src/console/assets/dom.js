// Builds elements. Strings always become text nodes, so a name supplied by a user is never parsed as markup.

/** @typedef {Node | string} Content */

/** Rows shown per table. */
const ROWS_MAX = 1000;

/**
 * @param {string} tag
 * @param {Record<string, string>} attributes
 * @param {Content[]} children
 * @returns {HTMLElement}
 */
export function element(tag, attributes, ...children) {
  const node = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) node.setAttribute(name, value);
  node.append(...children);
  return node;
}

/** @type {(text: string, page: string, name: string | number) => HTMLElement} */
export const link = (text, page, name) => element("a", { href: `#${page}/${encodeURIComponent(name)}` }, text);

/** @type {(tone: "good" | "warning" | "bad" | "muted", text: string) => HTMLElement} */
export const toned = (tone, text) => element("span", { class: tone }, text);

/** @type {(text: string) => HTMLElement} */
export const note = (text) => element("p", { class: "muted" }, text);

/** @type {(text: string) => HTMLElement} */
export const heading = (text) => element("h1", {}, text);

/** @type {(title: string, ...content: Content[]) => HTMLElement} */
export const panel = (title, ...content) =>
  element("section", { "aria-label": title }, element("h2", {}, title), ...content);

/** @type {(value: number, max: number, text: string) => HTMLElement} */
export const meter = (value, max, text) =>
  element("span", {}, element("progress", { value: `${value}`, max: `${max || 1}`, "aria-label": text }), text);

/** @type {(pairs: Record<string, Content>) => HTMLElement} */
export function facts(pairs) {
  const items = Object.entries(pairs).map(([name, value]) =>
    element("div", {}, element("dt", {}, name), element("dd", {}, value)),
  );
  return element("dl", {}, ...items);
}

/**
 * @template T
 * @param {T[]} rows
 * @param {Record<string, (row: T) => Content>} columns
 * @param {string} empty Shown in place of a table without rows.
 * @returns {HTMLElement}
 */
export function table(rows, columns, empty) {
  if (rows.length === 0) return note(empty);
  const head = element("tr", {}, ...Object.keys(columns).map((title) => element("th", { scope: "col" }, title)));
  const body = rows
    .slice(0, ROWS_MAX)
    .map((row) => element("tr", {}, ...Object.values(columns).map((cell) => element("td", {}, cell(row)))));
  const shown = element("table", {}, element("thead", {}, head), element("tbody", {}, ...body));
  if (rows.length <= ROWS_MAX) return shown;
  return element("div", {}, note(`Showing ${ROWS_MAX} of ${rows.length} rows. The CLI lists all of them.`), shown);
}
