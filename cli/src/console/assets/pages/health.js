// The health banner, and the findings with the command that helps next.

import { command } from "../command.js";
import { element } from "../dom.js";
import { duration, number, plural } from "../format.js";
import { withHosts } from "../hosts.js";
import { localList, textColumn } from "../list.js";
import { badge, heading, link, more, note, panel, volumeLink } from "../widgets.js";

/** A survey of this age or more is pointed out. */
const AGE_SHOWN_MS = 5000;
const BANNER_CODES_MAX = 3;

/** Codes whose subject is a volume, one of its segments, or one of its snapshots. */
const OF_SEGMENT = /^(SEGMENT_|BASE_|DATA_UNREADABLE)/;
const OF_SNAPSHOT = /^SNAPSHOT_INCOMPLETE/;
const OF_VOLUME = /^(BACKUP_|BOTH_|ERASURE_|HOLDER_|MOUNT_|ROLLBACK_|SLO_|SNAPSHOT_|TIER_POLICY)/;

/** @type {Record<string, string>} */
const LABELS = {
  SEGMENT_DEGRADED: "degraded",
  BASE_DEGRADED: "degraded",
  SEGMENT_INACTIVE: "I/O blocked",
  BASE_UNREADABLE: "data unreadable",
  NODE_FULL: "server full",
  SLO_VIOLATED: "SLO violated",
};

/** @type {(severity: string) => Tone} */
const toneOf = (severity) => (severity === "error" ? "bad" : "warning");

/** @type {(row: VolumeRow) => HTMLElement} */
export function healthBadge({ health, code, replicas, replicasUp }) {
  if (!health) return badge("muted", "unknown");
  // A silent server stays a member until the primary removes it, and only then is there a finding.
  if (health === "ok" && (replicasUp ?? replicas) < replicas) return badge("warning", "replica down");
  if (health === "ok") return badge("good", "healthy");
  return badge(toneOf(health), code ? (LABELS[code] ?? code.toLowerCase().replaceAll("_", " ")) : health);
}

/** @type {(summary: Summary) => HTMLElement} */
export function banner({ groups, servers, serversAlive, volumesError, volumesWarning, healthAgeMs }) {
  const age = healthAgeMs >= AGE_SHOWN_MS && `Checked ${duration(healthAgeMs)} ago.`;
  /** @type {(tone: Tone, title: string, sentences: (string | false)[][], ...after: Content[]) => HTMLElement} */
  const shown = (tone, title, sentences, ...after) => {
    const joined = sentences.map((parts) => parts.filter(Boolean).join(", ")).filter(Boolean);
    const text = [`${joined.join(". ")}.`, age].filter(Boolean).join(" ");
    return element("div", { class: `banner ${tone}` }, element("strong", {}, title), element("span", {}, text), after);
  };
  if (groups.length === 0) {
    if (servers === 0) return shown("muted", "No storage yet", [["No chunkserver has joined the cluster"]]);
    return shown("good", "Healthy", [["No problems found"]]);
  }
  const isError = groups.some(({ severity }) => severity === "error");
  const impact = [
    serversAlive < servers && `${servers - serversAlive} of ${plural(servers, "server")} down`,
    volumesError > 0 && `${plural(volumesError, "volume")} with errors`,
    volumesWarning > 0 && `${plural(volumesWarning, "volume")} with warnings`,
  ];
  const codes = [
    ...groups.slice(0, BANNER_CODES_MAX).map(({ code, total }) => (total > 1 ? `${code} ×${number(total)}` : code)),
    groups.length > BANNER_CODES_MAX && `and ${groups.length - BANNER_CODES_MAX} more`,
  ];
  return shown(
    isError ? "bad" : "warning",
    isError ? "Error" : "Warning",
    [impact, codes],
    more("#health", "Show problems"),
  );
}

/**
 * A link to the object of a finding, and the command that shows or resolves its problem.
 * @type {(finding: Finding & { code: string, label: string }) => [Content, HTMLElement]}
 */
function pointers({ code, subject, label, message }) {
  const server = /^(NODE_|DEVICE_|DRAIN_|SERVER_|DIRECTORY_)/.test(code) && subject.match(/^s\d+/)?.[0];
  if (server) return [link(withHosts(subject), "servers", server), command("node show", [server])];
  if (code === "PROGRAM_PAUSED") return [link(subject, "programs", subject), command("program resume", [subject])];
  if (code.startsWith("ISCSI_")) {
    return [link(subject, "programs", subject), command("iscsi show", [subject.replace(/^iscsi\//, "")])];
  }
  if (code.startsWith("PROGRAM_")) return [link(subject, "programs", subject), command("program show", [subject])];
  if (message.endsWith("is in the trash")) return [label, command("volume trash list")];
  if (OF_SEGMENT.test(code)) {
    const volume = subject.replace(/#\d+$/, "");
    return [link(label, "volumes", volume), command("volume map", [volume])];
  }
  if (OF_SNAPSHOT.test(code)) {
    return [link(subject, "volumes", subject.replace(/@[^@]*$/, "")), command("snapshot delete", [subject])];
  }
  if (code === "BACKUP_DAMAGED")
    return [link(subject, "backups", ""), command("backup verify", [], { repo: "LOCATION" })];
  if (code === "BACKUP_OVERDUE")
    return [volumeLink(subject), command("backup create", [subject], { repo: "LOCATION" })];
  if (code.startsWith("STANDBY_")) return [volumeLink(subject), command("standby list")];
  if (OF_VOLUME.test(code)) return [volumeLink(subject), command("volume show", [subject])];
  if (code.endsWith("_FILLING")) return [subject, command("predict space")];
  if (code.startsWith("META_")) return [withHosts(subject), command("cluster members")];
  if (code.startsWith("HOST_")) return [subject, command("host list")];
  if (code === "JOB_STUCK") return [subject, command("job list")];
  return [withHosts(subject), command(code === "REPAIR_BLOCKED" ? "node list" : "health")];
}

/**
 * @param {Group[]} groups
 * @param {number} [each] The number of findings to show of each code. By default, all that the leader lists.
 * @returns {Content}
 */
export function findingList(groups, each) {
  const parts = groups.map(({ code, severity, total, findings, summaries }) => {
    const all = summaries?.length ? summaries : findings.map((one) => ({ ...one, label: one.subject, count: 1 }));
    const shown = all.slice(0, each);
    const omitted = shown.reduce((left, { count }) => left - count, total);
    return { omitted, rows: shown.map((finding) => ({ code, severity, others: each ? omitted : 0, ...finding })) };
  });
  const rows = parts.flatMap((part) => part.rows);
  const unlisted = parts.reduce((sum, { omitted }) => sum + omitted, 0);
  const list = localList(rows, {
    id: "problems",
    order: "severity",
    brief: Boolean(each),
    empty: "No problems were found.",
    columns: [
      textColumn(
        "Severity",
        (row) => row.severity,
        (row) => badge(toneOf(row.severity), row.severity),
      ),
      textColumn("Code", (row) => row.code),
      textColumn(
        "Subject",
        (row) => row.subject,
        (row) => [pointers(row)[0], row.others > 0 && ` and ${number(row.others)} more`],
      ),
      { ...textColumn("Problem", (row) => withHosts(row.message)), style: "prose" },
      { title: "Next step", cell: (row) => pointers(row)[1] },
    ],
  });
  return [
    list,
    !each &&
      unlisted > 0 &&
      note(`${number(unlisted)} more are not listed. The volume list marks every affected volume.`),
  ];
}

/** @type {(summary: Summary) => Content} */
export const health = ({ groups }) => [
  heading("Health"),
  panel("Problems", more("#volumes?show=unhealthy", "Affected volumes"), findingList(groups)),
];
