// A chart of values over time, as a custom element that keeps its plot across refreshes.

import { element } from "./dom.js";
import { clock, day, time } from "./format.js";

const FONT = "11px system-ui, sans-serif";
const DAY_SECONDS = 86_400;
/** A limit is drawn if it is at most this multiple of the highest value. */
const LIMIT_REACH = 4;
const SCHEME = matchMedia("(prefers-color-scheme: dark)");

/** @type {(name: string) => string} */
const colour = (name) => getComputedStyle(document.body).getPropertyValue(`--${name}`);

/** The points that have a gap on both sides, and so are on no line. @type {(plot: uPlot, index: number) => number[]} */
const isolated = ({ data }, index) =>
  data[index].flatMap((value, at, all) => (value != null && all[at - 1] == null && all[at + 1] == null ? [at] : []));

/** Round steps for an axis of bytes. */
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

class TimeChart extends HTMLElement {
  /** @type {Chart} */
  #chart = { label: "", times: [], series: [], fromMs: 0, toMs: 0, format: String };
  /** @type {uPlot | undefined} */
  #plot;
  #shape = "";
  #tip = element("div", { class: "tip", hidden: "" });
  #resizes = new ResizeObserver(() => this.#draw());
  #repaint = () => this.#plot?.redraw(true, true);

  get chart() {
    return this.#chart;
  }

  set chart(chart) {
    this.#chart = chart;
    this.#draw();
  }

  connectedCallback() {
    this.#resizes.observe(this);
    SCHEME.addEventListener("change", this.#repaint);
  }

  disconnectedCallback() {
    this.#resizes.disconnect();
    SCHEME.removeEventListener("change", this.#repaint);
    this.#plot?.destroy();
    this.#plot = undefined;
  }

  #draw() {
    if (!this.isConnected || this.clientWidth === 0) return;
    const { label, times, series } = this.#chart;
    const data = [times.map((ms) => ms / 1000), ...series.map(({ values }) => values)];
    const size = { width: this.clientWidth, height: this.clientHeight };
    const shape = JSON.stringify([size, label, series.map(({ name }) => name)]);
    if (this.#plot && shape === this.#shape) return this.#plot.setData(data);
    this.#plot?.destroy();
    this.#shape = shape;
    this.#plot = new uPlot({ ...size, ...this.#options() }, data, this);
    this.append(this.#tip);
  }

  #options() {
    const { series, isBinary } = this.#chart;
    const axis = { font: FONT, stroke: () => colour("muted"), ticks: { show: false }, gap: 4 };
    /** @type {(plot: uPlot, ticks: number[], axis: number, space: number, step: number) => string[]} */
    const timeLabels = (_plot, ticks, _axis, _space, step) =>
      ticks.map((at) => (step >= DAY_SECONDS ? day(at * 1000) : clock(at * 1000).slice(0, step < 60 ? 8 : 5)));
    /** @type {(plot: uPlot, ticks: number[]) => string[]} */
    const valueLabels = (_, ticks) => ticks.map((value) => (value === 0 ? "0" : this.#chart.format(value)));
    /** @type {(plot: uPlot, min: number, max: number | null) => number[]} */
    const valueRange = (_plot, _min, max) => {
      const [highest, limit] = [max ?? 0, this.#chart.limit ?? 0];
      // A distant limit would flatten the curve.
      const top = limit <= LIMIT_REACH * highest ? Math.max(highest, limit) : highest;
      return [0, top * 1.15 || this.#chart.floor || 1];
    };
    const edges = series.flatMap(({ style }, index) => (style === "edge" ? [index + 1] : []));
    return {
      legend: { show: false },
      padding: [8, 12, 0, 0],
      cursor: { drag: { x: false }, y: false, points: { show: false } },
      scales: { x: { range: () => [this.#chart.fromMs / 1000, this.#chart.toMs / 1000] }, y: { range: valueRange } },
      axes: [
        {
          ...axis,
          size: 24,
          space: () => (this.#chart.toMs - this.#chart.fromMs >= 300_000 ? 44 : 76),
          grid: { show: false },
          values: timeLabels,
        },
        {
          ...axis,
          size: isBinary ? 72 : 56,
          space: 30,
          grid: { stroke: () => colour("line"), width: 1 },
          values: valueLabels,
          ...(isBinary && { incrs: BINARY_STEPS }),
        },
      ],
      series: [
        {},
        ...series.map(({ tone, style }) => ({
          stroke: () => colour(tone),
          width: style === "edge" ? 0 : 1.5,
          dash: style === "dashed" ? [5, 4] : undefined,
          fill: style ? undefined : () => `${colour(tone)}14`,
          points: { show: false, filter: style ? undefined : isolated, size: 5, fill: () => colour(tone) },
        })),
      ],
      bands: edges.length === 2 ? [{ series: edges, fill: () => `${colour("second")}30` }] : [],
      hooks: { draw: [(/** @type {uPlot} */ plot) => this.#annotate(plot)], setCursor: [() => this.#showTip()] },
    };
  }

  /** Draws the limit and the marks. @param {uPlot} plot */
  #annotate(plot) {
    const { ctx, bbox } = plot;
    const { limit, marks = [] } = this.#chart;
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    ctx.font = FONT.replace("11", `${11 * devicePixelRatio}`);
    ctx.textAlign = "left";
    ctx.textBaseline = "bottom";
    const gap = 3 * devicePixelRatio;
    if (limit && plot.valToPos(limit, "y", true) >= bbox.top) {
      const y = plot.valToPos(limit, "y", true);
      ctx.fillStyle = colour("bad");
      for (let x = 0; x < bbox.width; x += 3 * gap) ctx.fillRect(bbox.left + x, y, 2 * gap, devicePixelRatio);
      ctx.fillText(this.#chart.limitName ?? "limit", bbox.left + gap, y - gap / 3);
    }
    ctx.textBaseline = "top";
    ctx.fillStyle = colour("muted");
    let labelEnd = 0;
    for (const { timeMs, text } of marks.toSorted((a, b) => a.timeMs - b.timeMs)) {
      const x = plot.valToPos(timeMs / 1000, "x", true);
      ctx.fillRect(x, bbox.top, devicePixelRatio, bbox.height);
      const { width } = ctx.measureText(text);
      const left = x + gap + width <= bbox.left + bbox.width ? x + gap : x - gap - width;
      if (left < labelEnd || x < bbox.left) continue;
      ctx.fillText(text, left, bbox.top);
      labelEnd = left + width + gap;
    }
    ctx.restore();
  }

  #showTip() {
    const { idx, left = 0 } = this.#plot?.cursor ?? {};
    this.#tip.hidden = idx == null || left < 0;
    if (idx == null) return;
    const { times, series, format } = this.#chart;
    const lines = series.map(({ name, values }) => element("div", {}, `${name}: ${format(values[idx])}`));
    this.#tip.replaceChildren(element("strong", {}, time(times[idx])), ...lines);
    this.#tip.classList.toggle("left", left > this.clientWidth / 3);
  }
}

customElements.define("time-chart", TimeChart);

/** @type {(chart: Chart) => HTMLElement} */
export function timeChart(chart) {
  const node = /** @type {TimeChart} */ (element("time-chart", { role: "img", "aria-label": chart.label }));
  node.chart = chart;
  return node;
}

/** @type {(series: Series[]) => HTMLElement} */
export const legend = (series) =>
  element(
    "span",
    { class: "legend" },
    series
      .filter(({ style }) => style !== "edge")
      .map(({ name, tone }) => element("span", { class: `key ${tone}` }, name)),
  );
