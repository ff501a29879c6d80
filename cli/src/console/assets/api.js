// Fetches views from the console's server. Each view is the JSON output of one CLI command.

/** The console's server or the cluster did not answer. */
export class Disconnected extends Error {}

const TIMEOUT_MS = 20_000;

/**
 * @template {keyof Views} V
 * @param {V} view
 * @param {string} [name]
 * @returns {Promise<Views[V]>}
 */
export async function get(view, name) {
  const query = name === undefined ? "" : `?${new URLSearchParams({ name })}`;
  // The origin omits credentials typed into the address bar, which `fetch` would reject.
  const url = `${location.origin}${location.pathname.replace(/[^/]*$/, "")}api/${view}${query}`;
  let response;
  let body;
  try {
    response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    body = await response.json();
  } catch {
    throw new Disconnected("the console's server does not answer");
  }
  if (response.ok) return body;
  throw response.status === 503 ? new Disconnected(body.error.message) : new Error(body.error.message);
}

/**
 * Like `get`, but returns `undefined` if the cluster refuses the view, as it does before an upgrade is finalized.
 * @template {keyof Views} V
 * @param {V} view
 * @param {string} [name]
 * @returns {Promise<Views[V] | undefined>}
 */
export async function optional(view, name) {
  try {
    return await get(view, name);
  } catch (error) {
    if (error instanceof Disconnected) throw error;
    return undefined;
  }
}
