// Fetches one view from the console's server.

/** The console's server or the cluster did not answer. */
export class Disconnected extends Error {}

/** The cluster runs an earlier release, which lacks the view. */
export class Unsupported extends Error {}

const TIMEOUT_MS = 20_000;

/** @type {(parameters: Query) => string} */
export function queryString(parameters) {
  const given = Object.entries(parameters).filter(([, value]) => value !== undefined);
  return `${new URLSearchParams(given.map(([name, value]) => [name, `${value}`]))}`;
}

/**
 * @template {keyof Views} V
 * @param {V} view
 * @param {Query} [parameters]
 * @returns {Promise<Views[V]>}
 */
export async function get(view, parameters = {}) {
  // The origin omits credentials typed into the address bar, which `fetch` would reject.
  const url = `${location.origin}${location.pathname.replace(/[^/]*$/, "")}api/${view}?${queryString(parameters)}`;
  let response;
  let body;
  try {
    response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
    body = await response.json();
  } catch {
    throw new Disconnected("the console's server does not answer");
  }
  if (response.ok) return body;
  if (response.status === 501) throw new Unsupported("the meta nodes run an earlier release; upgrade them to see this");
  // The console only reads, so the warning about a timed-out change does not apply.
  const message = body.error.message.replace("; the request may still take effect", "");
  throw response.status === 503 ? new Disconnected(message) : new Error(message);
}
