// The URL fragment holds the page and its settings, as `#PAGE/NAME?SETTING=VALUE`, so every view can be bookmarked.

/** @returns {{ path: string, page: string, name: string | undefined, settings: URLSearchParams }} */
export function route() {
  const [path, query] = location.hash.slice(1).split(/\?(.*)/s);
  const [page, encoded] = (path || "overview").split(/\/(.*)/s);
  let name = encoded || undefined;
  try {
    name &&= decodeURIComponent(name);
  } catch {
    // A hand-typed name may contain a bare percent sign.
  }
  return { path, page, name, settings: new URLSearchParams(query) };
}

/** @type {(name: string) => string} */
export const setting = (name) => route().settings.get(name) ?? "";

/** @type {(page: string, name: string | number) => string} */
export const address = (page, name) => `#${page}/${encodeURIComponent(name)}`;

/**
 * The address of this page with other settings. An empty value removes a setting.
 * @param {Record<string, string>} changes
 */
export function withSettings(changes) {
  const { path, settings } = route();
  for (const [name, value] of Object.entries(changes)) {
    if (value) settings.set(name, value);
    else settings.delete(name);
  }
  return `#${path}${settings.size > 0 ? `?${settings}` : ""}`;
}
