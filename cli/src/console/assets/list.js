// Tables that can be searched, sorted and paged. A list keeps these settings in the URL, under its id.

import { element } from "./dom.js";
import { number } from "./format.js";
import { cutPage } from "./paging.js";
import { route, setting, withSettings } from "./route.js";
import { read } from "./store.js";
import { empty, loaded } from "./widgets.js";

const PAGE_ROWS = 50;
const ROWS_MAX = 2 ** 31;

/** @type {<T>(list: ListOptions<T>) => Query} */
function request({ id, columns, order, limit = PAGE_ROWS }) {
  const known = (/** @type {string} */ given) => columns.some(({ sort }) => sort === given.replace(/^-/, ""));
  const chosen = known(setting(`${id}.sort`)) ? setting(`${id}.sort`) : order;
  const page = Math.max(Number.parseInt(setting(`${id}.page`), 10) || 1, 1);
  return {
    query: setting(`${id}.search`),
    sort: chosen.replace(/^-/, ""),
    descending: chosen.startsWith("-"),
    offset: Math.min((page - 1) * limit, ROWS_MAX),
    limit,
  };
}

/** @type {<T>(list: ListOptions<T>, column: Column<T>, wanted: Query) => HTMLElement} */
function header({ id }, { title, sort, style }, wanted) {
  if (!sort) return element("th", { scope: "col", class: style }, title);
  const isSorted = wanted.sort === sort;
  const descends = isSorted ? !wanted.descending : style === "figure" || sort === "health";
  const href = withSettings({ [`${id}.sort`]: `${descends ? "-" : ""}${sort}`, [`${id}.page`]: "" });
  const direction = isSorted && (wanted.descending ? "descending" : "ascending");
  return element("th", { scope: "col", class: style, "aria-sort": direction }, element("a", { href }, title));
}

/** @type {<T>(list: ListOptions<T>, page: Page<T>) => Content} */
function pager({ id, limit = PAGE_ROWS, brief }, { offset, matched, items }) {
  if (brief || matched <= limit) return undefined;
  const [current, last] = [Math.floor(offset / limit) + 1, Math.ceil(matched / limit)];
  /** @type {(text: string, page: number) => HTMLElement} */
  const step = (text, page) =>
    element(
      "a",
      { href: page >= 1 && page <= last && page !== current && withSettings({ [`${id}.page`]: `${page}` }) },
      text,
    );
  const position = `${number(offset + 1)}–${number(offset + items.length)} of ${number(matched)}`;
  const steps = [step("First", 1), step("Previous", current - 1), step("Next", current + 1), step("Last", last)];
  return element("div", { class: "pager" }, element("span", {}, position), element("div", { class: "choices" }, steps));
}

/** @type {<T>(list: ListOptions<T>, wanted: Query, page: Page<T>) => Content} */
function table(list, wanted, page) {
  if (page.matched === 0) return empty(wanted.query ? `Nothing matches “${wanted.query}”.` : list.empty);
  const titles = list.columns.map((column) => header(list, column, wanted));
  const rows = page.items.map((row) =>
    element(
      "tr",
      { "data-key": list.identity?.(row) },
      ...list.columns.map(({ title, cell, style }) =>
        element("td", { class: style, "data-title": typeof title === "string" && title }, cell(row)),
      ),
    ),
  );
  const shown = element("table", {}, element("thead", {}, element("tr", {}, titles)), element("tbody", {}, rows));
  return [element("div", { class: "scroll", "data-key": "rows" }, shown), pager(list, page)];
}

/** @type {<T>(list: ListOptions<T>, wanted: Query, rows: number) => Content} */
function toolbar({ id, brief, filter }, { query }, rows) {
  if (brief || (rows < 2 && !query && !filter)) return undefined;
  const label = `Search ${id}`;
  const input = element("input", {
    type: "search",
    placeholder: label,
    "aria-label": label,
    "data-list": id,
    value: query,
  });
  return element("div", { class: "toolbar", "data-key": "toolbar" }, input, filter);
}

/** A cell's text, and its sort key, which may have what the cell omits. @type {<T>(column: Column<T>, row: T) => string} */
function searchedText({ cell, key }, row) {
  const shown = element("td", {}, cell(row));
  // Commands and buttons have the same words in every row.
  for (const control of shown.querySelectorAll(".command, .button")) control.remove();
  const sorted = key?.(row);
  return `${shown.textContent} ${typeof sorted === "string" ? sorted : ""}`;
}

/**
 * A list whose rows are all in the browser.
 * @template T
 * @param {T[]} rows
 * @param {ListOptions<T>} list
 * @returns {Content}
 */
export function localList(rows, list) {
  const wanted = request(list);
  const key = list.columns.find(({ sort }) => sort === wanted.sort)?.key ?? (() => 0);
  const text = (/** @type {T} */ row) => list.columns.map((column) => searchedText(column, row)).join(" ");
  return [toolbar(list, wanted, rows.length), table(list, wanted, cutPage(rows, wanted, text, key))];
}

/**
 * A list that the meta leader searches, sorts and pages.
 * @template {"volume-page" | "program-page" | "event-page"} V
 * @param {V} view
 * @param {Query} parameters
 * @param {ListOptions<Views[V]["items"][number]>} list
 * @returns {Content}
 */
export function remoteList(view, parameters, list) {
  const wanted = request(list);
  const reading = read(view, { ...wanted, ...parameters }, `${route().path} ${list.id}`);
  return [toolbar(list, wanted, reading.value?.matched ?? 0), loaded(reading, (page) => table(list, wanted, page))];
}

/**
 * A column that shows and sorts by one text.
 * @template T
 * @param {string} title
 * @param {(row: T) => string} key
 * @param {(row: T) => Content} [cell]
 * @returns {Column<T>}
 */
export const textColumn = (title, key, cell = key) => ({ title, sort: title.toLowerCase(), key, cell });

/**
 * A right-aligned column that shows and sorts by one number.
 * @template T
 * @param {string} title
 * @param {(row: T) => number | null | undefined} key
 * @param {(value: number | null | undefined, row: T) => Content} [show]
 * @returns {Column<T>}
 */
export const figureColumn = (title, key, show = (value) => number(value)) => ({
  title,
  sort: title.toLowerCase(),
  style: "figure",
  key,
  cell: (row) => show(key(row), row),
});
