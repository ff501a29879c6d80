// One volume: its health, load, placement, snapshots and backups.

import { actionButton, buttons } from "../actions/buttons.js";
import { scoreFacts } from "../affinity.js";
import { legend, timeChart } from "../chart.js";
import { actions, command } from "../command.js";
import { element } from "../dom.js";
import { bytes, duration, MISSING, measure, number, percent, place, plural, rate, time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { loadPanel } from "../load.js";
import { read } from "../store.js";
import {
  badge,
  columns,
  empty,
  facts,
  figure,
  heading,
  joined,
  link,
  loaded,
  note,
  panel,
  serverLink,
  tiles,
  toned,
} from "../widgets.js";
import { backupPanels } from "./backups.js";
import { eventList } from "./events.js";
import { findingList, healthBadge } from "./health.js";
import { migrationList } from "./jobs.js";
import { protection } from "./policies.js";
import { objective } from "./programs.js";
import { restoreBadge, restorePanel } from "./restore.js";
import { snapshotButton, snapshotPanel } from "./snapshots.js";
import { lastBackup, replicas } from "./volumes.js";

const HEAT_LEVELS = 5;
/** The fields of a volume's `limits` that the rows "Limits" and "Throttled" cover. */
const RATE_LIMIT_FIELDS = ["iops", "bytesPerSecond", "burstSeconds", "throttledRatio", "throttledSeconds"];

/** @type {(share: Share) => Content} */
function shareState({ alive, members, learners, fragments }) {
  if (!alive) return badge("bad", "down");
  if (learners > 0) return badge("active", "catching up");
  return members + fragments > 0 ? badge("good", "in sync") : badge("warning", "out of date");
}

/** @type {(detail: VolumeDetail) => Content} */
function placement({ servers, volume }) {
  const list = localList(servers, {
    id: "replicas",
    order: "server",
    limit: 10,
    brief: servers.length <= 10,
    empty: "Nothing has been written, so the volume has no replicas of its own yet.",
    columns: [
      textColumn(
        "Server",
        (share) => `s${share.server}`,
        (share) => serverLink(share.server),
      ),
      { title: "State", cell: shareState },
      textColumn("Location", (share) => place(share.topology)),
      figureColumn("Replicas", (share) => share.members),
      figureColumn("Primaries", (share) => share.primaries),
      ...(servers.some((share) => share.fragments > 0)
        ? [figureColumn("Fragments", (/** @type {Share} */ share) => share.fragments)]
        : []),
    ],
  });
  const segments = `${number(volume.placedSegments)} of ${plural(Math.ceil(volume.sizeBytes / volume.segmentBytes), "segment")}`;
  return [
    list,
    servers.length > 0 && note(`Placed: ${segments} of ${bytes(volume.segmentBytes)}. The counts are segments.`),
    volume.parent && note(`Data that the clone has not overwritten is stored with ${volume.parent}.`),
  ];
}

/** @type {(name: string, locality: Locality) => Content} */
function localityPanel(name, { host, localReadRatio, state, reason, earliestMoveMs }) {
  const fixed = { volume: name, now: "on" };
  const button = /^(waiting|held)$/.test(state) && actionButton("Move now", "predict-follow", { fixed });
  const pairs = {
    "Read from": host,
    "Local reads": percent(localReadRatio),
    "Not followed because": reason,
    "Earliest move": earliestMoveMs != null && time(earliestMoveMs),
  };
  return panel("Locality", button, facts(pairs, "inline"));
}

/** @type {(value: SettingValue) => string} */
function settingText(value) {
  if (typeof value === "number") return number(value);
  if (typeof value === "boolean") return value ? "on" : "off";
  return value ?? "none";
}

/**
 * Gives each remaining setting a row, and derives the label from its field: `readAhead` becomes "Read ahead".
 * @type {(limits: Limits | undefined) => Record<string, string>}
 */
function otherSettings(limits) {
  const others = Object.entries(limits ?? {}).filter(([field]) => !RATE_LIMIT_FIELDS.includes(field));
  const rows = others.map(([field, value]) => {
    const words = field.replace(/[A-Z]/g, " $&").toLowerCase();
    return [words[0].toUpperCase() + words.slice(1), settingText(value)];
  });
  return Object.fromEntries(rows);
}

/** @type {(detail: VolumeDetail) => HTMLElement} */
function settings({ volume, slo }) {
  const { limits, erasure, parent, attachments } = volume;
  const caps = [limits?.iops && `${number(limits.iops)} IOPS`, limits?.bytesPerSecond && rate(limits.bytesPerSecond)];
  const cap = caps.filter(Boolean).join(", ");
  const holders = attachments
    .slice(0, 5)
    .map(({ program, instance, host, mode }) => [
      program ? link(program, "programs", program) : "unnamed",
      ` (${[instance, host && `on ${host}`, mode].filter(Boolean).join(", ")})`,
    ]);
  const labels = Object.entries(volume.labels ?? {}).map(([key, value]) => element("div", {}, `${key}=${value}`));
  return facts({
    Labels: labels.length > 0 && labels,
    "Attached by":
      holders.length > 0
        ? [joined(holders), attachments.length > 5 && ` and ${attachments.length - 5} more`]
        : "nobody",
    Limits: cap ? `${cap}, with bursts of ${duration((limits?.burstSeconds ?? 0) * 1000)}` : "none",
    Throttled:
      cap &&
      (limits?.throttledSeconds == null
        ? MISSING
        : `${duration(limits.throttledSeconds * 1000)} in the open attachments`),
    ...otherSettings(limits),
    SLO: slo === undefined ? MISSING : slo ? objective(slo) : "none",
    Durability: volume.durability,
    Encryption: volume.encrypted && "AES-256-XTS, in the client",
    "Erasure coding":
      erasure &&
      `${erasure.scheme ?? "off"}, ${erasure.state}; ${bytes(erasure.codedBytes)} coded, ${bytes(erasure.savedBytes)} saved`,
    "Clone of": parent && link(parent, "volumes", parent.replace(/@[^@]*$/, "")),
    Pinned: volume.pin && "yes, so the planner does not move it",
    Created: time(volume.created),
  });
}

/** @type {(detail: VolumeDetail) => Content} */
function volumeButtons({ volume, limitsForm }) {
  const fixed = { volume: volume.name };
  return buttons(
    snapshotButton(volume.name),
    actionButton("Grow", "volume-resize", { fixed }),
    actionButton("Set limits", "volume-set", { fixed, current: limitsForm }),
    actionButton("Delete", "volume-delete", { fixed, next: { page: "volumes" } }, "danger"),
  );
}

/**
 * Plots measured IOPS with the forecast and its band.
 * @type {(measured: { timeMs: number, value: number | null }[], forecast: Band[], marks: Mark[]) => Content}
 */
export function forecastChart(measured, forecast, marks) {
  const values = new Map(measured.map((point) => [point.timeMs, point.value]));
  const bands = new Map(forecast.map((band) => [band.timeMs, band]));
  const times = [...new Set([...values.keys(), ...bands.keys()])].sort((a, b) => a - b);
  /** @type {(quantile: "p20" | "p50" | "p90") => (number | null)[]} */
  const of = (quantile) => times.map((ms) => bands.get(ms)?.[quantile] ?? null);
  /** @type {Series[]} */
  const series = [
    { name: "Measured IOPS", tone: "accent", values: times.map((ms) => values.get(ms) ?? null) },
    { name: "Forecast", tone: "second", style: "dashed", values: of("p50") },
    { name: "90th percentile", tone: "second", style: "edge", values: of("p90") },
    { name: "20th percentile", tone: "second", style: "edge", values: of("p20") },
  ];
  const range = { fromMs: times[0], toMs: Math.max(times[times.length - 1], times[0] + 1000) };
  const chart = timeChart({ label: "Measured and forecast IOPS", times, series, ...range, marks, format: measure });
  return element(
    "figure",
    {},
    element("figcaption", {}, legend(series), toned("muted", "The band spans the 20th to the 90th percentile.")),
    chart,
  );
}

/** @type {(forecast: Forecast, marks: Mark[]) => Content} */
function outlook(shown, marks) {
  const { history, forecast, intervalMs, model, periodMs, nextPeakMs, hold } = shown;
  if (forecast.length === 0) {
    return empty(
      `There is no forecast yet. The planner makes one after a whole interval of ${duration(intervalMs)} with load.`,
    );
  }
  const pairs = {
    Rhythm: periodMs ? `every ${duration(periodMs)}` : "none found",
    "Next peak": nextPeakMs ? (nextPeakMs < forecast[0].timeMs ? "under way" : time(nextPeakMs)) : "none expected",
    Model: model,
    ...scoreFacts(shown),
    "Not moved because": hold,
  };
  return [facts(pairs, "inline"), forecastChart(history, forecast, marks)];
}

/** @type {(heat: Heat) => Content} */
function accessMap({ cells, cellBytes, sizeBytes, complete, prediction }) {
  if (cells.length === 0) return empty("No server has reported data for this volume.");
  const byOffset = new Map(cells.map((cell) => [cell.offset, cell]));
  const hottest = Math.max(1, ...cells.map((cell) => cell.accesses));
  /** @type {Record<string, number>} */
  const tiers = {};
  const squares = Array.from({ length: Math.ceil(sizeBytes / cellBytes) }, (_, index) => {
    const cell = byOffset.get(index * cellBytes);
    const stored = Object.entries(cell?.tierBytes ?? {}).filter(([, size]) => size > 0);
    for (const [tier, size] of stored) tiers[tier] = (tiers[tier] ?? 0) + size;
    // Only hot data gets the darkest shades, so that a cold volume looks cold.
    const darkest = cell?.classBytes.hot ? HEAT_LEVELS : cell?.classBytes.warm ? Math.ceil(HEAT_LEVELS / 2) : 1;
    const level = cell && Math.min(darkest, Math.ceil((HEAT_LEVELS * Math.log1p(cell.accesses)) / Math.log1p(hottest)));
    const detail = cell
      ? `${measure(cell.accesses)} recent accesses, on ${stored.map(([tier]) => tier).join(" and ")}`
      : "no data";
    return element("span", {
      class: cell ? `cell heat-${level}` : "cell",
      title: `${bytes(index * cellBytes)}: ${detail}`,
    });
  });
  const total = Object.values(tiers).reduce((sum, size) => sum + size, 0);
  const shares = Object.entries(tiers).map(([tier, size]) => `${percent(size / total)} on ${tier}`);
  return [
    element("div", { class: "offsets", role: "img", "aria-label": "Recent accesses by offset" }, squares),
    note(
      `Each cell is ${bytes(cellBytes)}; stronger colours have more recent accesses, and outlined cells hold no data. The data is ${shares.join(", ")}.`,
    ),
    prediction.promotions > 0 &&
      note(
        `Prediction has served ${plural(prediction.earlyReads, "read")} early and saved ${duration(prediction.savedMs)}; it wasted ${number(prediction.wastedPromotions)} of ${plural(prediction.promotions, "promotion")}.`,
      ),
    !complete && note("Some servers have not answered, so the map is incomplete."),
  ];
}

/** @type {(volume: Volume) => HTMLElement} */
const commands = ({ name, parent, pin }) =>
  actions({
    "Show its state": command("volume show", [name]),
    Mount: command("volume mount", [name, "DIRECTORY"]),
    Grow: command("volume resize", [name, "SIZE"]),
    "Take a snapshot": command("snapshot create", [`${name}@NAME`]),
    "Schedule snapshots": command("snapshot schedule set", [name], { every: "1h", keep: "24" }),
    "Clone a snapshot": command("snapshot clone", [`${name}@NAME`, "CLONE"]),
    "Roll back": command("snapshot rollback", [`${name}@NAME`]),
    "Back up": command("backup create", [name], { repo: "LOCATION" }),
    "Limit its IOPS": command("volume set", [name], { "iops-limit": "IOPS" }),
    "Set an SLO": command("slo set", [], { volume: name, p99: "10ms" }),
    Move: command("volume migrate", [name], { to: "SERVERS" }),
    "Move to its reader": command("predict follow", [name], { now: true }),
    Unpin: pin && command("volume unpin", [name]),
    "Detach from its parent": parent && command("volume flatten", [name]),
    "Move to the trash": command("volume delete", [name]),
  });

/** @type {(row: VolumeRow) => string} */
function backupNote({ backup, standby }) {
  const everyMs = (standby ?? backup)?.everyMs;
  const notes = [standby && `follows ${standby.source}`, everyMs ? `expected every ${duration(everyMs)}` : backup?.id];
  return notes.filter(Boolean).join(", ");
}

/** @type {(summary: Summary, name: string) => Content} */
export function volume(summary, name) {
  const reading = read("volume-detail", { name });
  if (!reading.value) return [heading(name), loaded(reading, () => undefined)];
  return loaded(reading, (detail) => {
    const { row, groups, schedule } = detail;
    const migrations = read("migrations").value?.items.filter((migration) => migration.volume === name) ?? [];
    const marks = migrations.map(({ id, startedMs }) => ({ timeMs: startedMs, text: `migration ${id}` }));
    const scheduled = schedule
      ? `every ${duration(schedule.everyMs)}, keeping ${schedule.keep}`
      : read("policies", { name }).value?.items.length
        ? "by policy"
        : "no schedule";
    return [
      heading(name, healthBadge(row), restoreBadge(row), volumeButtons(detail)),
      tiles({
        Used: figure(bytes(row.usedBytes), `of ${bytes(row.sizeBytes)}, per replica with snapshots`),
        Replicas: figure(
          replicas(row),
          row.replicasUp == null
            ? "configured"
            : row.replicasUp > row.replicas
              ? "while a move is under way"
              : "up, in the worst segment",
        ),
        Snapshots: figure(number(row.snapshots), scheduled),
        "Last backup": figure(lastBackup(row), backupNote(row)),
      }),
      groups.length > 0 && panel("Problems", undefined, findingList(groups, 1)),
      row.restore && restorePanel(name, row.restore),
      protection(name),
      loadPanel(summary, "volume", name, { now: row.load, limits: detail.volume.limits, slo: detail.slo, marks }),
      columns(
        "placement",
        panel("Replicas", undefined, placement(detail)),
        panel("Settings", undefined, settings(detail)),
      ),
      detail.locality && localityPanel(name, detail.locality),
      snapshotPanel(detail.volume),
      backupPanels(summary, detail.volume),
      panel(
        "Forecast",
        undefined,
        loaded(read("forecast", { name }), (forecast) => outlook(forecast, marks)),
      ),
      panel("Accesses by offset", undefined, loaded(read("heat", { name }), accessMap)),
      migrations.length > 0 && panel("Migrations", undefined, migrationList(migrations, 10)),
      panel("Events", undefined, eventList(name, { limit: 10 })),
      commands(detail.volume),
    ];
  });
}
