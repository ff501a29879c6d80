// The planner's decisions, and what each of them gained.

import { actionButton, actionColumn, buttons } from "../actions/buttons.js";
import { scoreText } from "../affinity.js";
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
const overload = (seconds) => duration(seconds == null ? null : seconds * 1000);

/** A negative gain is harm. @type {(seconds: number | null | undefined) => string} */
function gain(seconds) {
  if (seconds == null) return MISSING;
  const size = Math.abs(seconds);
  return `${seconds < 0 ? "−" : ""}${size > 0 && size < 1 ? latency(size) : overload(size)}`;
}

/** @type {Record<string, Tone>} */
const RESULT_TONES = { helped: "good", "still-overloaded": "warning", "fell-short": "warning", harmed: "bad" };

/** @type {(decision: Decision) => string} */
const resultText = ({ result }) => result.replace("-", " ");

/** @type {(decision: Decision) => HTMLElement} */
const resultCell = (decision) => toned(RESULT_TONES[decision.result] ?? "muted", resultText(decision));

/** Whether the move has begun, and may have ended since. @type {(state: string) => boolean} */
export const hasStarted = (state) => !/^(shadow|pending|vetoed|expired)$/.test(state);

/** @type {(decision: Decision) => HTMLElement} */
export function stateBadge({ state, effectiveMs }) {
  if (state === "vetoed" && effectiveMs != null) return badge("muted", "vetoed (undone)");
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
  if (after == null) return element("span", {}, `${format(before)} → `, toned("muted", MISSING));
  // A move that helped and overloaded no server is harmless, even if a figure rose.
  const isOverloaded = (decision.after.utilization ?? 0) > UTILIZATION_MAX;
  const rise =
    isOverloaded || (field === "p99Seconds" && /^(harmed|fell-short)$/.test(decision.result)) ? "bad" : "muted";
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
function verdictButtons({ id, volume, state, canUndo }) {
  const fixed = { volume, id: `${id}` };
  return [
    state === "pending" && actionButton("Approve", "decision-approve", { fixed }, "primary"),
    (state === "pending" || canUndo) && actionButton(canUndo ? "Undo" : "Veto", "decision-veto", { fixed }),
  ];
}

/** @type {(decisions: Decision[]) => Content} */
const decisionList = (decisions) => [
  localList(decisions, {
    id: "decisions",
    order: "-decision",
    identity: (one) => `${one.id}`,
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
      textColumn("Result", resultText, resultCell),
      figureColumn("Gain", (one) => one.realisedGainSeconds, gain),
    ],
  }),
  decisions.length > 0 &&
    note(
      "Before is the worst value just before the move, or in the last period for a forecast peak. After is the worst since the move took effect. Load is the utilisation of the busiest server involved.",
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
function around({ intervalMs }, { volume, createdMs, effectiveMs, forecast }) {
  const mark = effectiveMs == null ? { timeMs: createdMs, text: "decision" } : { timeMs: effectiveMs, text: "move" };
  const reach = Math.max((forecast.at(-1)?.timeMs ?? 0) - mark.timeMs, INTERVALS_MIN * (intervalMs ?? 10_000));
  const [rangeMs, untilMs] = [2 * reach, mark.timeMs + reach];
  const history = read("load", {
    scope: "volume",
    name: volume,
    rangeMs,
    untilMs,
    stepMs: stepFor(rangeMs, intervalMs),
  });
  return loadCharts(history, untilMs - rangeMs, untilMs, { marks: [mark] });
}

/** @type {(decision: Explanation) => HTMLElement} */
const reasons = (decision) =>
  facts({
    Volume: volumeLink(decision.volume),
    Reason: decision.roomFor ? `${decision.reason} for ${decision.roomFor}` : decision.reason,
    Action: decision.action === "copy" ? `copy ${bytes(decision.bytes)}` : "hand over primaries, without a copy",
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
    "Affinity score": `${scoreText(decision.affinity)}. ${decision.scoreEffect}`,
  });

/** @type {(decision: Explanation) => Content} */
const outcome = (decision) => [
  element("p", {}, decision.outcome),
  localList(decision.history, {
    id: "steps",
    order: "",
    brief: true,
    empty: "No step was recorded.",
    columns: [
      { title: "Time", cell: (one) => time(one.timeMs) },
      { title: "Step", cell: (one) => one.text, style: "prose" },
    ],
  }),
];

/** @type {(decision: Explanation) => Content} */
const destinations = ({ destinations, destinationsOmitted, assessedSegment }) => [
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
  assessedSegment != null && note(`These verdicts are for segment ${assessedSegment}.`),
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
        gain(one.realisedGainSeconds),
        one.promisedGainSeconds > 0 ? `${gain(one.promisedGainSeconds)} expected` : "no gain was expected",
      ),
      Move: figure(move(one), plural(one.segments, "segment")),
    }),
    panel("Outcome", undefined, outcome(one)),
    panel("The volume's load before and after", undefined, around(summary, one)),
    columns(
      "why",
      panel("Why", undefined, [element("p", {}, one.why), reasons(one)]),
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
      [one.canUndo ? "Undo" : "Veto"]: (one.state === "pending" || one.canUndo) && command("decision veto", [one.id]),
    }),
  ]);
  return [
    heading(`Decision ${id}`, reading.value && [stateBadge(reading.value), buttons(verdictButtons(reading.value))]),
    details,
  ];
}
