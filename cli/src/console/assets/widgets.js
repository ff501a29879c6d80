// The building blocks of the pages.

import { element } from "./dom.js";
import { time } from "./format.js";
import { withHosts } from "./hosts.js";
import { address } from "./route.js";

/** @type {(text: string, page: string, name: string | number) => HTMLElement} */
export const link = (text, page, name) => element("a", { href: address(page, name), class: "name" }, text);

/** @type {(name: string) => HTMLElement} */
export const volumeLink = (name) => link(name, "volumes", name);

/** @type {(id: number) => HTMLElement} */
export const serverLink = (id) => link(withHosts(`s${id}`), "servers", `s${id}`);

/** @type {(items: Content[]) => Content[]} */
export const joined = (items) => items.flatMap((item, index) => (index > 0 ? [", ", item] : [item]));

/** @type {(tone: Tone, text: string) => HTMLElement} */
export const toned = (tone, text) => element("span", { class: tone }, text);

/** @type {(tone: Tone, text: string) => HTMLElement} */
export const badge = (tone, text) => element("span", { class: `badge ${tone}` }, text);

/** Shows the parts between backticks as code. @type {(text: string) => Content} */
export const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? element("code", {}, part) : part));

/** @type {(...content: Content[]) => HTMLElement} */
export const note = (...content) => element("p", { class: "note" }, ...content);

/** @type {(...content: Content[]) => HTMLElement} */
export const empty = (...content) => element("div", { class: "empty" }, ...content);

/** @type {(title: string, ...beside: Content[]) => HTMLElement} */
export const heading = (title, ...beside) =>
  element("div", { class: "heading", "data-key": "heading" }, element("h1", { class: "name" }, title), ...beside);

/**
 * @param {string} title
 * @param {Content} aside Shown opposite the title.
 * @param {Content[]} content
 */
export const panel = (title, aside, ...content) =>
  element(
    "section",
    { "aria-label": title, "data-key": title },
    element("div", { class: "title" }, element("h2", {}, title), aside),
    ...content,
  );

/** @type {(href: string, text: string) => HTMLElement} */
export const more = (href, text) => element("a", { href, class: "more" }, `${text} →`);

/** Places panels side by side while the window is wide. @type {(key: string, ...panels: Content[]) => HTMLElement} */
export const columns = (key, ...panels) => element("div", { class: "columns", "data-key": key }, ...panels);

/** @type {(fraction: number, tone?: string) => HTMLElement} */
export function bar(fraction, tone = "") {
  const filled = element("span", { class: tone });
  filled.style.width = `${Math.min(fraction, 1) * 100}%`;
  return element("span", { class: "bar", "aria-hidden": "true" }, filled);
}

/** @type {(fraction: number, text: string, tone?: string) => HTMLElement} */
export const meter = (fraction, text, tone) => element("span", { class: "meter" }, bar(fraction, tone), text);

/** @type {(fraction: number) => string} */
export const pressure = (fraction) => (fraction >= 0.9 ? "bad" : fraction >= 0.8 ? "warning" : "");

/** A figure and the line below it. @type {(value: Content, detail?: Content) => Content} */
export const figure = (value, detail) => [element("strong", {}, value), detail && element("small", {}, detail)];

/** @type {(pairs: Record<string, Content>, style?: string) => HTMLElement} */
export function facts(pairs, style = "facts") {
  const items = Object.entries(pairs)
    .filter(([, value]) => value)
    .map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value)));
  return element("dl", { class: style, "data-key": style }, ...items);
}

/** @type {(pairs: Record<string, Content>) => HTMLElement} */
export const tiles = (pairs) => facts(pairs, "tiles");

/** @type {(label: string, options: { text: string, href: string, chosen: boolean }[]) => HTMLElement} */
export const choices = (label, options) =>
  element(
    "div",
    { class: "choices", role: "group", "aria-label": label },
    options.map(({ text, href, chosen }) => element("a", { href, "aria-current": chosen && "true" }, text)),
  );

/**
 * Shows a view's answer, or else that it is loading or has failed.
 * @template T
 * @param {Reading<T>} reading
 * @param {(value: T) => Content} show
 * @returns {Content}
 */
export function loaded({ value, error, receivedMs }, show) {
  if (value === undefined) return empty(error ? `Unavailable: ${error.message}` : "Loading…");
  const outdated = `Last updated at ${time(receivedMs)}: ${error?.message}`;
  return [show(value), error && element("p", { class: "note outdated", "data-key": "outdated" }, outdated)];
}
