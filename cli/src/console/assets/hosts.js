// Adds host names to the ids of chunkservers and meta nodes, as the CLI's tables do.

import { read } from "./store.js";

/** Matches a quoted name or a command, which stay as they are, or an id with an optional device. */
const MENTION = /"[^"]*"|`[^`]*`|(?<=^|[ ,;(])([sm]\d+)(?:\/[^ ,;():]+)?(?=[:.]*(?:$|[ ,;)]))/g;

/** @type {(text: string) => string} */
export function withHosts(text) {
  const hosts = read("host-names").value?.hosts ?? {};
  return text.replace(MENTION, (mention, id) => (id && hosts[id] ? `${mention} (${hosts[id]})` : mention));
}
