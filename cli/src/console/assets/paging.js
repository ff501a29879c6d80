// Searches, sorts and pages a list in the browser, by the same rules as the meta leader.

const COLLATOR = new Intl.Collator("en", { numeric: true });

/**
 * @template T
 * @param {T[]} rows
 * @param {Query} request
 * @param {(row: T) => string} text What a search matches.
 * @param {(row: T) => SortKey} key Unknown keys come last in both directions.
 * @returns {Page<T>}
 */
export function cutPage(rows, { query = "", descending, offset = 0, limit = 50 }, text, key) {
  const words = query.toLowerCase().split(/\s+/).filter(Boolean);
  const hasWords = (/** @type {string} */ searched) => words.every((word) => searched.includes(word));
  const matching = words.length > 0 ? rows.filter((row) => hasWords(text(row).toLowerCase())) : rows;
  const keyed = matching.map((row) => ({ row, key: key(row) }));
  keyed.sort(({ key: a }, { key: b }) => {
    if (a == null || b == null) return Number(a == null) - Number(b == null);
    const order = typeof a === "number" && typeof b === "number" ? a - b : COLLATOR.compare(`${a}`, `${b}`);
    return descending ? -order : order;
  });
  const matched = keyed.length;
  const first = offset < matched ? offset : Math.floor(Math.max(matched - 1, 0) / limit) * limit;
  return { offset: first, matched, items: keyed.slice(first, first + limit).map(({ row }) => row) };
}
