// Programs with their resources, affinity score, SLO and active instance.

import { get, optional } from "../api.js";
import { element, heading, link, meter, panel, table, toned } from "../dom.js";
import { bytes, latency, MISSING, number, percent, rate } from "../format.js";

/** @type {(score: number | null | undefined) => Node | string} */
export const affinity = (score) => (score == null ? MISSING : meter(score, 100, number(score)));

/** @type {(slo: Slo | undefined) => Node | string} */
export function objective(slo) {
  if (!slo) return MISSING;
  const terms = [
    slo.p99Seconds != null && `p99 ${latency(slo.p99Seconds)}`,
    slo.iops != null && `${number(slo.iops)} IOPS`,
    slo.bytesPerSecond != null && rate(slo.bytesPerSecond),
  ];
  const tone = slo.status === "met" ? "good" : slo.status === "violated" ? "bad" : "muted";
  return element("span", {}, `${terms.filter(Boolean).join(", ")}: `, toned(tone, slo.status));
}

/** @type {(usage: List<Load> | undefined, type: string) => Map<string, Load>} */
export const loads = (usage, type) =>
  new Map(usage?.items.filter((load) => load.type === type).map((load) => [load.name, load]));

/** @type {(names: string[]) => string[]} */
const distinct = (names) => [...new Set(names)];

/** @returns {Promise<HTMLElement[]>} */
export async function programs() {
  const [registered, volumes, usage, slos] = await Promise.all([
    get("programs"),
    get("volumes"),
    optional("usage"),
    optional("slos"),
  ]);
  const load = loads(usage, "program");
  const attachments = volumes.items.flatMap((volume) => volume.attachments);
  // A program can attach volumes and report resources without being registered.
  const names = [...registered.items.map(({ name }) => name), ...attachments.map((one) => one.program), ...load.keys()];
  const rows = distinct(names.filter(Boolean).sort()).map((name) => ({
    name,
    load: load.get(name),
    attachments: attachments.filter((one) => one.program === name),
    failover: registered.items.find((program) => program.name === name)?.failover,
  }));
  const shown = table(
    rows,
    {
      Program: (row) => row.name,
      "Active instance": ({ failover, attachments }) =>
        failover
          ? `${failover.activeInstance || MISSING} (${failover.phase})`
          : distinct(attachments.map((attachment) => attachment.instance)).join(", ") || MISSING,
      Volumes: ({ attachments }) => {
        const names = distinct(attachments.map((attachment) => attachment.volume));
        return element("div", {}, ...names.map((name) => element("div", {}, link(name, "volumes", name))));
      },
      Affinity: (row) => affinity(row.load?.affinity),
      SLO: (row) => objective(slos?.items.find((slo) => slo.program === row.name)),
      IOPS: (row) => number(row.load?.iops),
      Reads: (row) => percent(row.load?.readRatio),
      P99: (row) => latency(row.load?.p99Seconds),
      CPU: (row) => percent(row.load?.cpuCores),
      Memory: (row) => bytes(row.load?.memoryBytes),
      "Network in": (row) => rate(row.load?.receivedBytesPerSecond),
      "Network out": (row) => rate(row.load?.sentBytesPerSecond),
    },
    "There are no programs. A program appears when it attaches a volume.",
  );
  return [heading("Programs"), panel("All programs", shown)];
}
