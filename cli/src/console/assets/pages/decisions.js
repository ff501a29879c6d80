// The planner's decisions, and what each of them gained.

import { actionButton, actionColumn, buttons } from "../actions/buttons.js";
import { actions, command } from "../command.js";
import { element } from "../dom.js";
import { bytes, duration, latency, MISSING, measure, number, percent, plural, servers, time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { loadCharts, stepFor } from "../load.js";
import { read } from "../store.js";
import {
  badge,
  bar,
  columns,
  facts,
  figure,
  heading,
  link,
  loaded,
  note,
  panel,
  tiles,
  toned,
  volumeLink,
} from "../widgets.js";
import { forecastChart } from "./volume.js";

/** The charts of a decision cover at least this many telemetry intervals on each side. */
const INTERVALS_MIN = 30;
/** The utilisation above which a server is overloaded, unless an SLO lowers the limit. */
const UTILIZATION_MAX = 0.8;

/** @type {(seconds: number | null) => string} */
const overload = (seconds) => duration(seconds == null ? null : Math.max(seconds, 0) * 1000);

/** Whether the move has begun, and may have ended since. @type {(state: string) => boolean} */
export const hasStarted = (state) => !/^(shadow|pending|vetoed|expired)$/.test(state);

/** @type {(decision: Decision) => HTMLElement} */
export function stateBadge({ state }) {
  if (state === "pending") return badge("warning", "awaits approval");
  if (/^(shadow|vetoed|expired|cancelled|ended)$/.test(state)) return badge("muted", state);
  return badge(state.startsWith("roll") ? "warning" : state === "done" ? "good" : "active", state);
}

/** @type {(decision: Decision) => string} */
export const move = ({ sources, targets }) => `${servers(sources)} → ${servers(targets)}`;

/**
 * A value before and after a decision, as two bars on one scale.
 * @type {(decision: Decision, field: keyof Measured, format: (value: number | null) => string) => HTMLElement}
 */
function change(decision, field, format) {
  const [before, after] = [decision.before[field], decision.after[field]];
  if (after == null) {
    const reason = !hasStarted(decision.state) ? "not moved" : decision.paid == null ? "measuring" : MISSING;
    return element("span", {}, `${format(before)} → `, toned("muted", reason));
  }
  // A move that paid and overloaded no server is harmless, even if a figure rose.
  const isOverloaded = (decision.after.utilization ?? 0) > UTILIZATION_MAX;
  const rise = isOverloaded || (field === "p99Seconds" && decision.paid === false) ? "bad" : "muted";
  const tone = before == null || Math.abs(after - before) <= 0.1 * before ? "muted" : after < before ? "good" : rise;
  const scale = Math.max(before ?? 0, after, field === "utilization" ? 1 : Number.MIN_VALUE);
  const bars = element("span", { class: "pair" }, bar((before ?? 0) / scale, "muted"), bar(after / scale, tone));
  return element(
    "span",
    { class: "meter" },
    bars,
    element("span", {}, `${format(before)} → `, toned(tone, format(after))),
  );
}

/** @type {(title: string, field: keyof Measured, format: (value: number | null) => string) => Column<Decision>} */
const changeColumn = (title, field, format) => ({
  title,
  sort: field,
  key: ({ before, after }) => (before[field] && after[field] != null ? after[field] / before[field] : null),
  cell: (decision) => change(decision, field, format),
});

/** @type {(report: PlannerReport) => HTMLElement} */
const totals = ({ total }) =>
  tiles({
    "Overloads prevented": figure(number(total.overloadsPrevented), "estimated, in the last 7 days"),
    "Overload time avoided": figure(overload(total.preventedSeconds), "estimated, summed over servers"),
    "Overload time remaining": figure(overload(total.overloadedSeconds), "measured, summed over servers"),
    "Data moved": figure(
      bytes(total.bytesMoved),
      `${plural(total.migrations, "migration")}, ${plural(total.handovers, "handover")}`,
    ),
  });

/** @type {(decision: Decision) => Content} */
function verdictButtons({ id, volume, state }) {
  const fixed = { volume, id: `${id}` };
  return [
    state === "pending" && actionButton("Approve", "decision-approve", { fixed }, "primary"),
    (state === "pending" || hasStarted(state)) && actionButton("Veto", "decision-veto", { fixed }),
  ];
}

/** @type {(decisions: Decision[]) => Content} */
const decisionList = (decisions) => [
  localList(decisions, {
    id: "decisions",
    order: "-decision",
    empty: "The planner has not proposed any move. It acts on overload, and on data that is far from its program.",
    columns: [
      {
        title: "Decision",
        sort: "decision",
        key: (one) => one.id,
        cell: (one) => link(`#${one.id}`, "decisions", one.id),
      },
      { title: "Time", cell: (one) => time(one.createdMs) },
      textColumn(
        "Volume",
        (one) => one.volume,
        (one) => volumeLink(one.volume),
      ),
      textColumn("Reason", (one) => `${one.reason} ${one.action}`),
      textColumn("Move", move),
      textColumn("State", (one) => one.state, stateBadge),
      ...actionColumn((/** @type {Decision} */ one) => one.state === "pending" && verdictButtons(one)),
      changeColumn("p99 before → after", "p99Seconds", latency),
      changeColumn("Load before → after", "utilization", percent),
      figureColumn(
        "Avoided",
        (one) => one.realisedGainSeconds,
        (seconds) => overload(seconds ?? null),
      ),
    ],
  }),
  decisions.length > 0 &&
    note(
      "Before is the worst value in the period before the decision, and after the worst during the peak that it was made for. Load is the utilisation of the busiest server involved.",
    ),
];

/** @type {() => Content} */
export const decisions = () => [
  heading("Decisions"),
  loaded(read("report"), totals),
  panel(
    "All decisions",
    undefined,
    loaded(read("decisions"), ({ items }) => decisionList(items)),
  ),
  actions({
    "Report by day": command("predict report"),
    "Let the planner act": command("predict set", [], { mode: "auto" }),
  }),
];

/** @type {(summary: Summary, decision: Explanation) => Content} */
function around({ intervalMs }, { volume, createdMs, forecast }) {
  const reach = Math.max((forecast.at(-1)?.timeMs ?? 0) - createdMs, INTERVALS_MIN * (intervalMs ?? 10_000));
  const [rangeMs, untilMs] = [2 * reach, createdMs + reach];
  const history = read("load", {
    scope: "volume",
    name: volume,
    rangeMs,
    untilMs,
    stepMs: stepFor(rangeMs, intervalMs),
  });
  return loadCharts(history, untilMs - rangeMs, untilMs, { marks: [{ timeMs: createdMs, text: "decision" }] });
}

/** @type {(decision: Explanation) => HTMLElement} */
const reasons = (decision) =>
  facts({
    Volume: volumeLink(decision.volume),
    Reason: decision.roomFor ? `${decision.reason} for ${decision.roomFor}` : decision.reason,
    Action: decision.action === "copy" ? `copy ${bytes(decision.bytes)}` : "hand over primaries, without a copy",
    Decided: time(decision.createdMs),
    ...(decision.proximity
      ? {
          Towards: `${decision.proximity.host} (${decision.proximity.arrival})`,
          "Round trip": `${latency(decision.proximity.beforeSeconds)} → ${latency(decision.proximity.afterSeconds)}`,
        }
      : { "Peak expected": time(decision.peakMs) }),
    "Load without the move": percent(decision.sourceUtilization),
    "IOPS at the time": measure(decision.currentLoad),
    Model: decision.model,
    "Assumed inputs": decision.assumed ? decision.assumed.join("; ") || "none" : "not recorded",
    "SLO (p99)": decision.sloP99Seconds == null ? "none" : latency(decision.sloP99Seconds),
    Affinity: Object.entries(decision.affinity)
      .map(([term, value]) => `${term} ${number(value, term === "score" ? 0 : 2)}`)
      .join(", "),
  });

/** @type {(decision: Explanation) => Content} */
const destinations = ({ destinations, destinationsOmitted }) => [
  localList(destinations, {
    id: "destinations",
    order: "",
    brief: true,
    empty: "No destination was recorded.",
    columns: [
      textColumn("Server", (one) => one.server),
      figureColumn("Load", (one) => one.utilization, percent),
      { ...textColumn("Verdict", (one) => one.description), style: "prose" },
    ],
  }),
  destinationsOmitted > 0 && note(`${destinationsOmitted} more ranked lower.`),
];

/** @type {(decision: Explanation) => Content} */
const segments = ({ moves }) =>
  localList(moves, {
    id: "segments",
    order: "segment",
    limit: 10,
    empty: "No segment was recorded.",
    columns: [
      textColumn("Segment", (one) => `${one.index}`),
      textColumn("From (primary first)", (one) => servers(one.source)),
      textColumn("To", (one) => servers(one.target)),
    ],
  });

/** @type {(summary: Summary, id: string) => Content} */
export function decision(summary, id) {
  const reading = read("explanation", { name: id });
  const details = loaded(reading, (one) => [
    tiles({
      "p99 before → after": figure(change(one, "p99Seconds", latency), "the volume's worst interval"),
      "Load before → after": figure(change(one, "utilization", percent), "the busiest server involved"),
      [one.proximity ? "Waiting avoided" : "Overload avoided"]: figure(
        overload(one.realisedGainSeconds),
        `${overload(one.promisedGainSeconds)} expected`,
      ),
      Move: figure(move(one), plural(one.segments, "segment")),
    }),
    panel("The volume's load before and after", undefined, around(summary, one)),
    columns(
      "why",
      panel("Why", undefined, reasons(one)),
      panel("Destinations considered", undefined, destinations(one)),
    ),
    one.forecast.length > 1 &&
      panel(
        "Forecast against outcome",
        undefined,
        forecastChart(
          one.forecast.map(({ timeMs, actual }) => ({ timeMs, value: actual })),
          one.forecast,
          [],
        ),
      ),
    panel("Segments", undefined, segments(one)),
    actions({
      Explain: command("explain decision", [one.id]),
      Approve: one.state === "pending" && command("decision approve", [one.id]),
      [one.state === "pending" ? "Reject" : "Undo"]:
        (one.state === "pending" || hasStarted(one.state)) && command("decision veto", [one.id]),
    }),
  ]);
  return [
    heading(`Decision ${id}`, reading.value && [stateBadge(reading.value), buttons(verdictButtons(reading.value))]),
    details,
  ];
}
