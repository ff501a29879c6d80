// Migrations by phase, and the planner's decisions with their explanations.

import { get } from "../api.js";
import { facts, heading, link, meter, note, panel, table, toned } from "../dom.js";
import { bytes, latency, MISSING, number, percent, servers, time } from "../format.js";
import { loadChart } from "../load-chart.js";

const PHASES = "planned copying verifying switching probation retiring done rolling-back rolled-back".split(" ");
const SEGMENTS_SHOWN = 50;

/** @type {(migration: Migration) => HTMLElement} */
function phase({ state, paused, endedMs, progressPercent }) {
  if (endedMs != null) return toned(state === "done" ? "good" : "warning", state);
  return meter(progressPercent ?? 0, 100, paused ? `${state} (paused)` : state);
}

/** @type {(migrations: Migration[]) => HTMLElement} */
export const migrationTable = (migrations) =>
  table(
    migrations.toSorted((a, b) => b.id - a.id),
    {
      Id: (one) => `#${one.id}`,
      Volume: (one) => link(one.volume, "volumes", one.volume),
      Phase: phase,
      Reason: (one) => (one.decision == null ? one.reason : link(one.reason, "decisions", one.decision)),
      From: (one) => servers(one.sources),
      To: (one) => servers(one.destinations),
      Size: (one) => bytes(one.bytes),
      Started: (one) => time(one.startedMs),
      Ended: (one) => time(one.endedMs),
      Detail: (one) => one.detail,
    },
    "There are no migrations.",
  );

/** @returns {Promise<HTMLElement[]>} */
export async function migrations() {
  const { items } = await get("migrations");
  const counts = Object.fromEntries(PHASES.map((name) => [name, number(items.filter((m) => m.state === name).length)]));
  return [heading("Migrations"), panel("By phase", facts(counts)), panel("All migrations", migrationTable(items))];
}

/** @type {(seconds: number | null) => string} */
const gain = (seconds) => (seconds == null ? MISSING : `${number(seconds, 1)} s`);

/**
 * A handover has no migration, and takes effect when it starts.
 * @type {(decision: Decision) => string}
 */
const progress = ({ action, state, migrationState }) =>
  action === "handover" && state === "started" ? "handed over" : (migrationState ?? state);

/** @type {(decision: Decision) => string} */
const latencyChange = ({ before, after }) => `${latency(before.p99Seconds)} → ${latency(after.p99Seconds)}`;

/** @type {(decision: Decision) => string} */
const loadChange = ({ before, after }) => `${percent(before.utilization)} → ${percent(after.utilization)}`;

/** @type {(decision: Explanation) => HTMLElement} */
function segmentPanel({ moves }) {
  const shown = table(
    moves.slice(0, SEGMENTS_SHOWN),
    {
      Segment: (one) => number(one.index),
      "From (primary first)": (one) => servers(one.source),
      To: (one) => servers(one.target),
    },
    "No segment was recorded.",
  );
  const omitted = moves.length > SEGMENTS_SHOWN ? [note(`${moves.length - SEGMENTS_SHOWN} more are not shown.`)] : [];
  return panel("Segments", shown, ...omitted);
}

/** @type {(id: string) => Promise<HTMLElement[]>} */
async function explanation(id) {
  const [decision, all] = await Promise.all([get("explanation", id), get("migrations")]);
  const outcome = decision.forecast.map(({ timeMs, actual }) => ({ timeMs, value: actual }));
  const terms = Object.fromEntries(Object.entries(decision.affinity).map(([term, value]) => [term, number(value, 2)]));
  const destinations = table(
    decision.destinations,
    {
      Server: (one) => one.server,
      "Forecast utilisation": (one) => percent(one.utilization),
      Verdict: (one) => one.verdict,
      Why: (one) => one.description,
    },
    "No destination was recorded.",
  );
  const omitted = decision.destinationsOmitted > 0 ? [note(`${decision.destinationsOmitted} more ranked lower.`)] : [];
  const moves = all.items.filter((migration) => migration.decision === decision.id);
  return [
    heading(`Decision ${decision.id}`),
    panel(
      "Move",
      facts({
        Volume: link(decision.volume, "volumes", decision.volume),
        Reason: decision.roomFor ? `${decision.reason} for ${decision.roomFor}` : decision.reason,
        Action: decision.action,
        State: progress(decision),
        Segments: number(decision.segments),
        "To copy": bytes(decision.bytes),
        From: servers(decision.sources),
        To: servers(decision.targets),
        "Overload to avoid": gain(decision.promisedGainSeconds),
        "Overload avoided": gain(decision.realisedGainSeconds),
        "p99 before and after": latencyChange(decision),
        "Server load before and after": loadChange(decision),
      }),
    ),
    segmentPanel(decision),
    panel(
      "Inputs",
      facts({
        Decided: time(decision.createdMs),
        "Peak expected": time(decision.peakMs),
        "IOPS at the time": number(decision.currentLoad),
        Model: decision.model,
        "SLO (p99)": latency(decision.sloP99Seconds),
        "Source utilisation without the move": percent(decision.sourceUtilization),
      }),
    ),
    panel("Affinity score and its terms", facts(terms)),
    panel("Destinations", destinations, ...omitted),
    panel("Forecast against outcome", loadChart(outcome, decision.forecast, moves)),
  ];
}

/** @type {(id?: string) => Promise<HTMLElement[]>} */
export async function decisions(id) {
  if (id) return explanation(id);
  const { items } = await get("decisions");
  const shown = table(
    items.toSorted((a, b) => b.id - a.id),
    {
      Decision: (one) => link(`Explain ${one.id}`, "decisions", one.id),
      Volume: (one) => link(one.volume, "volumes", one.volume),
      Reason: (one) => one.reason,
      Action: (one) => one.action,
      Segments: (one) => number(one.segments),
      State: progress,
      From: (one) => servers(one.sources),
      To: (one) => servers(one.targets),
      Decided: (one) => time(one.createdMs),
      "Peak expected": (one) => time(one.peakMs),
      p99: latencyChange,
      "Server load": loadChange,
    },
    "The planner has not proposed any move.",
  );
  return [heading("Decisions"), panel("All decisions", shown)];
}
