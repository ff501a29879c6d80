// Keeps the answers that the open page uses, and polls only those. Pages read them without waiting, so a slow or
// failing view affects only its own panel.

import { Disconnected, get, queryString } from "./api.js";

/** @typedef {Reading<any> & { view: keyof Views, parameters: Query, key: string, pending?: boolean }} Entry */

/** An older summary counts as stale, even if its request has not failed yet. */
const STALE_MS = 10_000;

/** @type {Map<string, Entry>} */
let entries = new Map();
/** @type {Map<string, Entry>} */
let previous = new Map();

/** Dispatches `change` when an answer arrives. */
export const answers = new EventTarget();

/** @param {Entry} entry */
async function update(entry) {
  // The table of actions never changes.
  if (entry.pending || (entry.view === "actions" && entry.value)) return;
  entry.pending = true;
  try {
    entry.value = await get(entry.view, entry.parameters);
    entry.error = undefined;
    entry.receivedMs = Date.now();
  } catch (error) {
    entry.error = /** @type {Error} */ (error);
    // After a refusal, such as for a deleted volume, the old answer is wrong and not merely old.
    if (!(error instanceof Disconnected) || entry.receivedMs === undefined) entry.value = undefined;
  }
  entry.pending = false;
  answers.dispatchEvent(new Event("change"));
}

/**
 * Returns the latest answer for a view, and fetches it if the page has not used it before.
 * @template {keyof Views} V
 * @param {V} view
 * @param {Query} [parameters]
 * @param {string} [slot] While new parameters load, the slot's earlier answer stays on screen.
 * @returns {Reading<Views[V]>}
 */
export function read(view, parameters = {}, slot = undefined) {
  const key = `${view}?${queryString(parameters)}`;
  let entry = entries.get(slot ?? key) ?? previous.get(slot ?? key);
  if (entry?.key !== key) {
    entry = { view, parameters, key, value: entry?.value };
    update(entry);
  }
  entries.set(slot ?? key, entry);
  return entry;
}

/**
 * Runs `render`, and forgets the views that it did not read.
 * @param {() => void} render
 */
export function track(render) {
  [previous, entries] = [entries, new Map()];
  render();
  previous = new Map();
}

export const refresh = () => entries.forEach(update);

/** Whether the cluster's present state is unknown. */
export function isStale() {
  const { error, receivedMs } = read("summary");
  return Boolean(error) || Date.now() - (receivedMs ?? Date.now()) > STALE_MS;
}

/** Whether a view has yet to answer for the first time. */
export const isLoading = () => [...entries.values()].some((entry) => !entry.receivedMs && !entry.error);
