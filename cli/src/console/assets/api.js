// Sends requests to the console's server.

/** The console's server or the cluster did not answer. */
export class Disconnected extends Error {}

/** The request needs a login. */
export class Forbidden extends Error {}

const TIMEOUT_MS = 20_000;
const TOKEN_KEY = "tidewater-login";

/** The login's token. Unlike a cookie, local storage is private to one port, and is never sent unasked. */
export const token = {
  get() {
    try {
      return localStorage.getItem(TOKEN_KEY);
    } catch {
      // A browser that blocks storage can still read the console.
      return null;
    }
  },
  set: (/** @type {string} */ value) => localStorage.setItem(TOKEN_KEY, value),
  clear: () => localStorage.removeItem(TOKEN_KEY),
};

/** @type {(path: string, options?: RequestInit) => Promise<{ response: Response, body: any }>} */
async function send(path, options) {
  // The origin omits credentials typed into the address bar, which `fetch` would reject.
  const url = `${location.origin}${location.pathname.replace(/[^/]*$/, "")}api/${path}`;
  try {
    const response = await fetch(url, { ...options, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return { response, body: await response.json() };
  } catch {
    throw new Disconnected("the console's server does not answer");
  }
}

/** @type {(path: string, values?: Values) => Promise<any>} */
export async function post(path, values = {}) {
  const headers = { "content-type": "application/json", "x-tidewater-login": token.get() ?? "" };
  const { response, body } = await send(path, { method: "POST", headers, body: JSON.stringify(values) });
  if (response.ok) return body;
  const message = [body.error.message, body.error.hint].filter(Boolean).join("; ");
  throw response.status === 403 ? new Forbidden(message) : new Error(message);
}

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
  const headers = { "x-tidewater-login": token.get() ?? "" };
  const { response, body } = await send(`${view}?${queryString(parameters)}`, { headers });
  if (response.ok) return body;
  // A view only reads, so the warning about a timed-out change does not apply.
  const message = body.error.message.replace("; the request may still take effect", "");
  throw response.status === 503 ? new Disconnected(message) : new Error(message);
}
