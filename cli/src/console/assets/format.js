// Formats values for display. A missing value is shown as a dash.

/** @typedef {number | null | undefined} Figure */

export const MISSING = "–";
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

/** @type {(value: Figure, digits?: number) => string} */
export const number = (value, digits = 0) =>
  value == null ? MISSING : value.toLocaleString("en", { maximumFractionDigits: digits });

/** @type {(value: Figure) => string} */
export function bytes(value) {
  if (value == null) return MISSING;
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), UNITS.length - 1);
  return `${number(value / 1024 ** power, 1)} ${UNITS[power]}`;
}

/** @type {(value: Figure) => string} */
export const rate = (value) => (value == null ? MISSING : `${bytes(value)}/s`);

/** @type {(fraction: Figure) => string} */
export const percent = (fraction) => (fraction == null ? MISSING : `${number(fraction * 100)} %`);

/** @type {(seconds: Figure) => string} */
export const latency = (seconds) => (seconds == null ? MISSING : `${number(seconds * 1000, 1)} ms`);

/** @type {(when: string | number | null | undefined) => string} */
export function time(when) {
  if (when == null) return MISSING;
  const date = new Date(when);
  return date.toDateString() === new Date().toDateString() ? date.toLocaleTimeString() : date.toLocaleString();
}

/** @type {(ids: number[]) => string} */
export const servers = (ids) => ids.map((id) => `s${id}`).join(", ") || MISSING;

/** @type {(topology: Topology) => string} */
export const place = ({ region, zone, rack, host }) =>
  [region, zone, rack, host].filter(Boolean).join(" / ") || MISSING;
