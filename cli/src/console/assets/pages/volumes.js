// The list of volumes, and one volume's load, forecast, migrations and heat map.

import { get, optional } from "../api.js";
import { element, facts, heading, link, note, panel, table, toned } from "../dom.js";
import { bytes, latency, MISSING, number, percent, time } from "../format.js";
import { loadChart } from "../load-chart.js";
import { migrationTable } from "./migrations.js";
import { affinity, loads, objective } from "./programs.js";

/** @type {Record<string, string>} */
const TIER_COLOURS = { nvme: "#7b3fe4", ssd: "#1f9ab0", hdd: "#8a949e" };

/** @type {(volume: Volume) => string} */
const users = ({ attachments }) => attachments.map((one) => `${one.program} (${one.instance})`).join(", ") || MISSING;

/** @type {(volume: Volume) => HTMLElement | string} */
const health = ({ health }) => {
  if (!health) return MISSING;
  return toned(health === "ok" ? "good" : health === "error" ? "bad" : "warning", health);
};

/** @type {(volume: Volume) => string} */
const used = ({ usedBytes }) => (usedBytes === null ? MISSING : bytes(usedBytes));

/** @type {(heat: Heat | undefined) => HTMLElement[]} */
function heatMap(heat) {
  if (!heat?.cells.length) return [note("No heat has been reported for this volume.")];
  const cells = new Map(heat.cells.map((cell) => [cell.offset, cell]));
  const hottest = Math.max(1, ...heat.cells.map((cell) => cell.accesses));
  const map = element("div", { class: "heat", role: "img", "aria-label": "Recent accesses by offset" });
  for (let offset = 0; offset < heat.sizeBytes; offset += heat.cellBytes) {
    const cell = cells.get(offset);
    const [tier] = Object.entries(cell?.tierBytes ?? {}).reduce((a, b) => (b[1] > a[1] ? b : a), ["empty", 0]);
    const square = element("span", { title: `${bytes(offset)}: ${number(cell?.accesses ?? 0)} accesses, ${tier}` });
    const share = Math.log1p(cell?.accesses ?? 0) / Math.log1p(hottest);
    square.style.background = `color-mix(in srgb, #e5421c ${Math.round(share * 100)}%, var(--line))`;
    square.style.borderBottom = `4px solid ${TIER_COLOURS[tier] ?? "transparent"}`;
    map.append(square);
  }
  const legend = note(`Each cell is ${bytes(heat.cellBytes)}. Red cells have the most recent accesses. Tier: `);
  for (const [tier, colour] of Object.entries(TIER_COLOURS)) {
    const key = element("span", {}, tier);
    key.style.borderBottom = `4px solid ${colour}`;
    legend.append(key, " ");
  }
  return [map, legend, ...(heat.complete ? [] : [note("Some servers have not reported, so the map is incomplete.")])];
}

/** @type {(name: string) => Promise<HTMLElement[]>} */
async function detail(name) {
  const [volume, forecast, heat, all] = await Promise.all([
    get("volume", name),
    optional("forecast", name),
    optional("heat", name),
    optional("migrations"),
  ]);
  const migrations = all?.items.filter((migration) => migration.volume === name) ?? [];
  const chart = forecast?.history.length
    ? loadChart(forecast.history, forecast.forecast, migrations)
    : note("No load has been recorded for this volume.");
  return [
    heading(`Volume ${name}`),
    panel(
      "Summary",
      facts({
        Health: health(volume),
        Size: bytes(volume.sizeBytes),
        Used: used(volume),
        Replicas: number(volume.replicas),
        "Attached by": users(volume),
        IOPS: number(forecast?.load),
        Affinity: affinity(forecast?.score),
        Model: forecast?.model || MISSING,
        Period: forecast?.periodMs ? `${number(forecast.periodMs / 1000)} s` : MISSING,
        "Next peak": time(forecast?.nextPeakMs),
      }),
    ),
    panel("Load, forecast and migrations", chart),
    panel("Heat map", ...heatMap(heat)),
    panel("Migrations", migrationTable(migrations)),
  ];
}

/** @type {(name?: string) => Promise<HTMLElement[]>} */
export async function volumes(name) {
  if (name) return detail(name);
  const [listed, usage, slos] = await Promise.all([get("volumes"), optional("usage"), optional("slos")]);
  const load = loads(usage, "volume");
  const objectives = new Map(slos?.items.map((slo) => [slo.volume, slo]));
  const shown = table(
    listed.items,
    {
      Volume: (volume) => link(volume.name, "volumes", volume.name),
      Health: health,
      Size: (volume) => bytes(volume.sizeBytes),
      Used: used,
      Replicas: (volume) => number(volume.replicas),
      "Attached by": users,
      Affinity: (volume) => affinity(load.get(volume.name)?.affinity),
      SLO: (volume) => objective(objectives.get(volume.name)),
      IOPS: (volume) => number(load.get(volume.name)?.iops),
      Reads: (volume) => percent(load.get(volume.name)?.readRatio),
      P99: (volume) => latency(load.get(volume.name)?.p99Seconds),
    },
    "There are no volumes. Create one with `tidewater volume create NAME --size 10G`.",
  );
  return [heading("Volumes"), panel("All volumes", shown)];
}
