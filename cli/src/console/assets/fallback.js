// Builds the views that a meta leader of an earlier release lacks from the output of CLI commands. These list every
// volume, so they are slower in a large cluster. Whatever they do not report stays unknown.

import { Disconnected, get } from "./api.js";
import { cutPage } from "./paging.js";

/** @type {(findings: CommandFinding[]) => Group[]} */
function grouped(findings) {
  /** @type {Map<string, Group>} */
  const groups = new Map();
  for (const { code, severity, subject, message, omitted } of findings) {
    const group = groups.get(code) ?? { code, severity, total: 0, findings: [] };
    groups.set(code, group);
    group.total += omitted ?? 1;
    if (!omitted) group.findings.push({ subject, message });
  }
  return [...groups.values()];
}

/** @type {(type: string) => Promise<Map<string, Load>>} */
async function loads(type) {
  const usage = await get("usage").catch((error) => {
    if (error instanceof Disconnected) throw error;
    return { items: [] };
  });
  const rows = usage.items.filter((row) => row.type === type);
  return new Map(
    rows.map((row) => [row.name, { ...row, bytesPerSecond: row.readBytesPerSecond + row.writeBytesPerSecond }]),
  );
}

/** @type {(volume: Volume, load: Load | undefined) => VolumeRow} */
const volumeRow = (volume, load) => ({
  ...volume,
  programs: [...new Set(volume.attachments.map(({ program }) => program))],
  backup: undefined,
  standby: undefined,
  load,
});

/** @type {(row: { name: string, load?: Load | null }) => Record<string, SortKey>} */
const loadKeys = ({ name, load }) => ({
  name,
  iops: load?.iops,
  throughput: load?.bytesPerSecond,
  p99: load?.p99Seconds,
});

/** @type {{ [V in keyof Views]?: (request: Query) => Promise<Views[V]> }} */
export const FALLBACKS = {
  async summary() {
    const [status, health] = await Promise.all([get("status"), get("health")]);
    return { ...status, isPartial: true, timeMs: Date.now(), groups: grouped(health.items), serverLoads: [] };
  },

  async "volume-page"(request) {
    if (request.server) throw new Error("the meta nodes run an earlier release; upgrade them to see this");
    const [{ items }, load] = await Promise.all([get("volumes"), loads("volume")]);
    const rows = items.map((volume) => volumeRow(volume, load.get(volume.name)));
    /** @type {(row: VolumeRow) => Record<string, SortKey>} */
    const keys = (row) => ({
      ...loadKeys(row),
      health: ["ok", "warning", "error"].indexOf(row.health ?? ""),
      size: row.sizeBytes,
      used: row.usedBytes,
      replicas: row.replicas,
      snapshots: row.snapshots,
    });
    const wanted = rows.filter((row) => !request.unhealthy || row.health !== "ok");
    return cutPage(
      wanted,
      request,
      (row) => `${row.name} ${row.programs}`,
      (row) => keys(row)[request.sort ?? "name"],
    );
  },

  async "volume-detail"({ name }) {
    const [volume, load] = await Promise.all([get("volume", { name }), loads("volume")]);
    return { volume, row: volumeRow(volume, load.get(volume.name)), groups: grouped(volume.findings ?? []) };
  },

  async "program-page"(request) {
    const [registered, { items }, load] = await Promise.all([get("programs"), get("volumes"), loads("program")]);
    /** @type {Map<string, Attachment[]>} */
    const attached = new Map(registered.items.map(({ name }) => [name, []]));
    for (const one of items.flatMap(({ attachments }) => attachments).filter(({ program }) => program)) {
      attached.set(one.program, [...(attached.get(one.program) ?? []), one]);
    }
    const rows = [...new Set([...attached.keys(), ...load.keys()])].map((name) => {
      const volumes = [...new Set(attached.get(name)?.map(({ volume }) => volume))];
      const instances = [...new Set(attached.get(name)?.map(({ instance }) => instance))];
      return { name, volumes, instances, volumeCount: volumes.length, load: load.get(name) };
    });
    return cutPage(
      rows,
      request,
      (row) => row.name,
      (row) => loadKeys(row)[request.sort ?? "name"],
    );
  },

  async "event-page"(request) {
    const { items } = await get("events");
    const about = items.filter(({ subject }) => !request.name || subject === request.name);
    const rows = about.map((event) => ({ ...event, timeMs: Date.parse(event.time) })).reverse();
    const column = /** @type {"kind" | "subject" | "actor"} */ (request.sort);
    return cutPage(
      rows,
      request,
      (row) => Object.values(row).join(" "),
      (row) => row[column] ?? row.timeMs,
    );
  },
};
