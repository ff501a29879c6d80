// The charts and columns of IOPS, throughput and p99, for the cluster or for one of its parts.

import { legend, timeChart } from "./chart.js";
import { element } from "./dom.js";
import { duration, latency, measure, percent, rate } from "./format.js";
import { figureColumn } from "./list.js";
import { route, setting, withSettings } from "./route.js";
import { read } from "./store.js";
import { choices, empty, note, panel } from "./widgets.js";

const MINUTE = 60_000;
const RANGES = new Map(Object.entries({ "5m": 5, "15m": 15, "1h": 60, "6h": 360, "24h": 1440, "7d": 10_080 }));
/** Up to this many telemetry intervals are plotted singly. */
const POINTS_MAX = 1000;

/** The chosen range also applies to the next page. */
let lastRange = "";

/** @type {(rangeMs: number, intervalMs: number | null | undefined) => number} */
export const stepFor = (rangeMs, intervalMs) => (intervalMs && rangeMs / intervalMs <= POINTS_MAX ? intervalMs : 0);

/**
 * @typedef {object} Extras
 * @property {Load | null} [now] The figures to show above the charts.
 * @property {Limits} [limits]
 * @property {Slo | null} [slo]
 * @property {Mark[]} [marks]
 * @property {string} [blank] Shown in place of a chart without samples.
 */

/** @type {(reading: Reading<LoadHistory>, fromMs: number, toMs: number, extras: Extras) => HTMLElement} */
export function loadCharts({ value: history, error }, fromMs, toMs, extras) {
  const { now, limits, slo, marks, blank = "No samples in this range." } = extras;
  const stepMs = history?.stepMs ?? toMs - fromMs;
  const first = Math.floor(fromMs / stepMs);
  const times = Array.from({ length: Math.ceil(toMs / stepMs) - first }, (_, index) => (first + index) * stepMs);
  /** @type {(name: string, tone: string, points: Points | undefined) => Series} */
  const line = (name, tone, points) => {
    const known = new Map(points);
    return { name, tone, values: times.map((ms) => known.get(ms) ?? null) };
  };
  /** @type {(first: Series, second: Series) => Series[]} */
  const withTotal = (first, second) => {
    const values = first.values.map((value, index) => (value == null ? null : value + (second.values[index] ?? 0)));
    return [
      { name: "Total", tone: "accent", values },
      { ...second, style: "plain" },
    ];
  };
  /** @type {(label: string, figure: number | null | undefined, series: Series[], options: Pick<Chart, "format"> & Partial<Chart>) => HTMLElement} */
  const card = (label, figure, series, options) => {
    const hasSamples = series.some(({ values }) => values.some((value) => value != null));
    const isIdle = history?.readIops.length && label === "p99 latency";
    const reason = history
      ? isIdle
        ? "No requests in this range."
        : blank
      : error
        ? `Unavailable: ${error.message}`
        : "Loading…";
    const caption = [element("span", {}, label), "now" in extras && element("strong", {}, options.format(figure))];
    return element(
      "figure",
      { "aria-label": label },
      element("figcaption", {}, element("div", {}, caption), hasSamples && series.length > 1 && legend(series)),
      hasSamples ? timeChart({ label, times, series, fromMs, toMs, marks, ...options }) : empty(reason),
    );
  };
  const iops = withTotal(line("Reads", "accent", history?.readIops), line("Writes", "second", history?.writeIops));
  const traffic = withTotal(
    line("Reads", "accent", history?.readBytesPerSecond),
    line("Writes", "second", history?.writeBytesPerSecond),
  );
  const isLimited = Boolean(limits?.iops || limits?.bytesPerSecond);
  return element(
    "div",
    { class: isLimited ? "charts four" : "charts" },
    card("IOPS", now?.iops, iops, { format: measure, limit: limits?.iops }),
    card("Throughput", now?.bytesPerSecond, traffic, {
      format: rate,
      isBinary: true,
      floor: 4096,
      limit: limits?.bytesPerSecond,
    }),
    card("p99 latency", now?.p99Seconds, [line("p99", "third", history?.p99Seconds)], {
      format: latency,
      limit: slo?.p99Seconds,
      limitName: "SLO",
    }),
    isLimited &&
      card("Time throttled", limits?.throttledRatio, [line("Throttled", "third", history?.throttledRatio)], {
        format: percent,
      }),
  );
}

/** @type {(summary: Summary, scope: string, name: string | undefined, extras: Extras) => HTMLElement} */
export function loadPanel({ timeMs, intervalMs }, scope, name, extras) {
  if (!intervalMs) return panel("Load", undefined, empty("Telemetry is off, so load is unknown."));
  if (RANGES.has(setting("range"))) lastRange = setting("range");
  const range = lastRange || (intervalMs < 5000 ? "5m" : "15m");
  const rangeMs = (RANGES.get(range) ?? 0) * MINUTE;
  const history = read("load", { scope, name, rangeMs, stepMs: stepFor(rangeMs, intervalMs) }, `${route().path} load`);
  const options = [...RANGES.keys()].map((text) => ({
    text,
    href: withSettings({ range: text }),
    chosen: text === range,
  }));
  const blank = extras.now?.iops && intervalMs ? `The first sample is due within ${duration(intervalMs)}.` : undefined;
  const stepMs = history.value?.stepMs;
  const meaning =
    intervalMs && stepMs && stepMs > intervalMs
      ? `the mean of the samples in ${duration(stepMs)}, also for p99`
      : duration(stepMs);
  return panel(
    "Load",
    choices("Time range", options),
    loadCharts(history, timeMs - rangeMs, timeMs, { blank, ...extras }),
    Boolean(stepMs) && note(`The figures are the present load. Each point is ${meaning}; a gap has no sample.`),
  );
}

/** @type {<T extends { load?: Load | null }>() => Column<T>[]} */
export const loadColumns = () => [
  figureColumn("IOPS", (row) => row.load?.iops, measure),
  figureColumn("Throughput", (row) => row.load?.bytesPerSecond, rate),
  figureColumn("p99", (row) => row.load?.p99Seconds, latency),
];
