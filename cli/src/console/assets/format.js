// Formats values for display. An unknown value is shown as a dash, never as zero.

/** @typedef {number | null | undefined} Figure */

export const MISSING = "–";
const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
const DECIMALS = [0, 1, 2].map((digits) => new Intl.NumberFormat("en", { maximumFractionDigits: digits }));
const CLOCK = new Intl.DateTimeFormat("en", { timeStyle: "medium", hourCycle: "h23" });
const DAY = new Intl.DateTimeFormat("en", { month: "short", day: "numeric" });

/** @type {(value: Figure, digits?: number) => string} */
export const number = (value, digits = 0) => (value == null ? MISSING : DECIMALS[digits].format(value));

/** Keeps a small value from being rounded to zero. @type {(value: Figure) => string} */
export const measure = (value) =>
  value && value < 0.01 ? "<0.01" : number(value, !value || value >= 10 ? 0 : value >= 1 ? 1 : 2);

/** @type {(count: number, noun: string) => string} */
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

/** @type {(value: Figure) => string} */
export function bytes(value) {
  if (value == null) return MISSING;
  let power = 0;
  while (power < UNITS.length - 1 && Math.round(Math.abs(value) / 1024 ** power) >= 1024) power += 1;
  const scaled = value / 1024 ** power;
  return `${number(scaled, Math.abs(scaled) < 100 ? 1 : 0)} ${UNITS[power]}`;
}

/** @type {(value: Figure) => string} */
export const rate = (value) => (value == null ? MISSING : `${bytes(value)}/s`);

/** @type {(fraction: Figure) => string} */
export function percent(fraction) {
  if (fraction == null) return MISSING;
  return fraction > 0 && fraction < 0.005 ? "<1 %" : `${number(fraction * 100)} %`;
}

/** @type {(seconds: Figure) => string} */
export function latency(seconds) {
  if (seconds == null) return MISSING;
  return seconds >= 1 ? `${number(seconds, 2)} s` : `${measure(seconds * 1000)} ms`;
}

/** @type {(ms: Figure) => string} */
export function duration(ms) {
  if (ms == null) return MISSING;
  if (ms > 0 && ms < 1000) return `${number(ms)} ms`;
  if (ms < 120_000 && ms !== 60_000) return `${number(ms / 1000, ms < 10_000 ? 1 : 0)} s`;
  if (ms < 3_600_000) return `${number(ms / 60_000, ms < 600_000 ? 1 : 0)} min`;
  if (ms < 172_800_000) return `${number(ms / 3_600_000, 1)} h`;
  return `${number(ms / 86_400_000)} days`;
}

/** @type {(ms: number) => string} */
export const clock = (ms) => CLOCK.format(ms);

/** @type {(ms: number) => string} */
export const day = (ms) => DAY.format(ms);

/** The local time, with the date unless it is today. @type {(when: string | Figure) => string} */
export function time(when) {
  if (when == null) return MISSING;
  const [date, now] = [new Date(when), new Date()];
  if (date.toDateString() === now.toDateString()) return clock(+date);
  const year = date.getFullYear() === now.getFullYear() ? "" : ` ${date.getFullYear()}`;
  return `${day(+date)}${year}, ${clock(+date).slice(0, 5)}`;
}

/** @type {(nowMs: number, thenMs: number) => string} */
export const ago = (nowMs, thenMs) => `${duration(Math.max(nowMs - thenMs, 0))} ago`;

/** @type {(ids: number[]) => string} */
export const servers = (ids) => ids.map((id) => `s${id}`).join(", ") || MISSING;

/** @type {(topology: Topology) => string} */
export const place = ({ region, zone, rack, host }) =>
  [region, zone, rack, host].filter(Boolean).join(" / ") || MISSING;
