// Plots measured load, its forecast band and migrations on one time axis.

import { element } from "./dom.js";
import { number } from "./format.js";

const HEIGHT = 280;
const FORECAST = "#e07b00";

/** One chart is kept and updated, so that a refresh does not disturb the cursor. */
const container = element("div", { role: "img", "aria-label": "Measured and forecast operations per second" });
/** @type {uPlot | undefined} */
let plot;
/** @type {Migration[]} */
let marked = [];

/** @type {(name: string) => string} */
const colour = (name) => getComputedStyle(document.body).getPropertyValue(name);

/** @param {uPlot} chart */
function drawMigrations(chart) {
  const { ctx, bbox } = chart;
  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
  ctx.clip();
  ctx.font = `${12 * devicePixelRatio}px system-ui, sans-serif`;
  ctx.textAlign = "left";
  ctx.textBaseline = "top";
  for (const [index, migration] of marked.entries()) {
    const [from, to] = [migration.startedMs, migration.endedMs ?? Date.now()].map((ms) =>
      chart.valToPos(ms / 1000, "x", true),
    );
    ctx.fillStyle = colour(migration.state.startsWith("roll") ? "--bad" : "--good");
    ctx.globalAlpha = 0.18;
    ctx.fillRect(from, bbox.top, Math.max(to - from, 2), bbox.height);
    ctx.globalAlpha = 1;
    ctx.fillText(
      `#${migration.id} ${migration.reason}`,
      from + 3,
      bbox.top + (3 + (index % 2) * 15) * devicePixelRatio,
    );
  }
  ctx.restore();
}

/** @returns {object} */
function options() {
  const axis = { stroke: () => colour("--muted"), grid: { stroke: () => colour("--line"), width: 1 } };
  /** @type {(label: string, style: object) => object} */
  const series = (label, style) => ({
    label,
    points: { show: false },
    value: (/** @type {uPlot} */ _, /** @type {number | null} */ value) => number(value),
    ...style,
  });
  return {
    width: container.clientWidth || 600,
    height: HEIGHT,
    cursor: { drag: { x: false } },
    // The space above the highest value holds the labels of migrations.
    scales: { y: { range: (/** @type {uPlot} */ _, /** @type {number} */ _min, max = 0) => [0, (max || 1) * 1.2] } },
    axes: [axis, { ...axis, label: "IOPS" }],
    series: [
      {},
      series("Measured", { stroke: () => colour("--accent"), width: 2 }),
      series("Forecast", { stroke: FORECAST, width: 2, dash: [6, 4] }),
      series("P20", { stroke: `${FORECAST}55` }),
      series("P90", { stroke: `${FORECAST}55` }),
    ],
    bands: [{ series: [4, 3], fill: `${FORECAST}33` }],
    hooks: { draw: [drawMigrations] },
  };
}

new ResizeObserver(() => {
  if (container.clientWidth > 0) plot?.setSize({ width: container.clientWidth, height: HEIGHT });
}).observe(container);

/**
 * Returns a placeholder, which `attachChart` fills once it is part of the page.
 * @param {{ timeMs: number, value: number | null }[]} measured
 * @param {Band[]} forecast
 * @param {Migration[]} migrations
 * @returns {HTMLElement}
 */
export function loadChart(measured, forecast, migrations) {
  const values = new Map(measured.map((point) => [point.timeMs, point.value]));
  const bands = new Map(forecast.map((band) => [band.timeMs, band]));
  const times = [...new Set([...values.keys(), ...bands.keys()])].sort((a, b) => a - b);
  const quantiles = /** @type {const} */ (["p50", "p20", "p90"]);
  const data = [
    times.map((ms) => ms / 1000),
    times.map((ms) => values.get(ms) ?? null),
    ...quantiles.map((quantile) => times.map((ms) => bands.get(ms)?.[quantile] ?? null)),
  ];
  marked = migrations.toSorted((a, b) => a.id - b.id);
  if (plot) plot.setData(data);
  else plot = new uPlot(options(), data, container);
  return element("div", { id: "chart" });
}

/** Puts the chart in place of its placeholder, if the page has one. */
export function attachChart() {
  document.getElementById("chart")?.replaceWith(container);
}
