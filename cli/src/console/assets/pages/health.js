// The health banner, and the findings with the command that helps next.

import { command, commandText } from "../command.js";
import { element } from "../dom.js";
import { duration, number, plural } from "../format.js";
import { withHosts } from "../hosts.js";
import { localList, textColumn } from "../list.js";
import { repositoryOptions } from "../service.js";
import { isStale } from "../store.js";
import { badge, empty, heading, link, more, note, panel, withCode } from "../widgets.js";

/** A survey of this age or more is pointed out. */
const AGE_SHOWN_MS = 5000;

/** Codes whose subject is one of a volume's segments, or whose remedy needs the volume's map. */
const OF_SEGMENT = /^(SEGMENT_|BASE_|DATA_UNREADABLE|REPLICA_DIVERGED|REQUEST_STUCK)/;

/** @type {(severity: string) => Tone} */
const toneOf = (severity) => (severity === "error" ? "bad" : "warning");

/** @type {(row: VolumeRow) => HTMLElement} */
export function healthBadge({ health, condition }) {
  if (!health || isStale()) return badge("muted", "unknown");
  return badge(condition === "healthy" ? "good" : toneOf(health), condition || health);
}

/** A group's findings, with one for each volume. @type {(group: Group) => Problem[]} */
const problemsOf = (group) =>
  (group.summaries?.length
    ? group.summaries
    : group.findings.map((one) => ({ ...one, label: one.subject, count: 1 }))
  ).map((finding) => ({ ...finding, group }));

/** @type {(problem: Problem) => string} */
const subjectText = ({ label, group }) => (group.isAboutVolume ? label : withHosts(label));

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
  const [first] = problemsOf(groups[0]);
  const others = groups.reduce((sum, { total }) => sum + total, 0) - (first?.count ?? 0);
  const worst = first && `${subjectText(first)}: ${withHosts(first.message)} (${first.group.code})`;
  return shown(
    isError ? "bad" : "warning",
    isError ? "Error" : "Warning",
    [impact, [worst, others > 0 && `and ${plural(others, "more problem")}`]],
    more("#health", "Show problems"),
  );
}

/** @type {(summary: Summary) => Content} */
export function approvalBanner({ pendingDecisions: count }) {
  if (!count) return undefined;
  const text = `${plural(count, "decision")} of the planner ${count === 1 ? "awaits" : "await"} approval.`;
  const content = [element("strong", {}, "Approval"), element("span", {}, text), more("#decisions", "Show decisions")];
  return element("div", { class: "banner active", "data-key": "approval" }, content);
}

/** @type {(problem: Problem) => boolean} */
const isInTrash = ({ message }) => message.endsWith("is in the trash");

/** @type {(problem: Problem) => string} */
function volumeOf({ subject, group }) {
  if (OF_SEGMENT.test(group.code)) return subject.replace(/#\d+$/, "");
  return group.code === "SNAPSHOT_INCOMPLETE" ? subject.replace(/@[^@]*$/, "") : subject;
}

/** @type {(problem: Problem) => Content} */
function subjectLink(problem) {
  const { subject, group } = problem;
  const text = subjectText(problem);
  if (group.code === "JOB_STUCK") return link(text, "jobs", "");
  if (group.code === "BACKUP_DAMAGED") return link(text, "backups", "");
  if (group.isAboutVolume) return isInTrash(problem) ? text : link(text, "volumes", volumeOf(problem));
  if (/^(PROGRAM|ISCSI)_/.test(group.code)) return link(subject, "programs", subject);
  const server = subject.match(/^s\d+(?=\/|$)/)?.[0];
  return server ? link(text, "servers", server) : text;
}

/** The command that resolves a problem, or shows more than the console does. @type {(problem: Problem) => Content} */
function nextCommand(problem) {
  const { subject, group } = problem;
  const { code } = group;
  if (isInTrash(problem)) return command("volume trash list");
  if (OF_SEGMENT.test(code)) return command("volume map", [volumeOf(problem)]);
  if (code === "NODE_DOWN") return commandText("systemctl restart tidewater-chunkserver");
  if (code === "PROGRAM_PAUSED") return command("program resume", [subject]);
  if (code.startsWith("PROGRAM_")) return command("program show", [subject]);
  if (code.startsWith("ISCSI_")) return command("iscsi show", [subject.replace(/^iscsi\//, "")]);
  if (code === "SNAPSHOT_INCOMPLETE") return command("snapshot delete", [subject]);
  if (code === "BACKUP_DAMAGED") return command("backup verify", [], repositoryOptions(subject));
  if (code === "BACKUP_OVERDUE") return command("backup create", [subject], { repo: "LOCATION" });
  if (code.startsWith("STANDBY_")) return command("standby list");
  return /^(HOLDER_DEAD|MOUNT_LOST|SNAPSHOT_RETENTION_BLOCKED)$/.test(code) && command("attach list");
}

/** @type {(problem: Problem) => Content} */
const nextStep = (problem) => [element("p", {}, withCode(problem.group.remedy ?? "")), nextCommand(problem)];

/**
 * @param {Group[]} groups
 * @param {number} [each] The number of findings to show of each code. By default, all that the leader lists.
 * @returns {Content}
 */
export function findingList(groups, each) {
  const parts = groups.map((group) => {
    const shown = problemsOf(group).slice(0, each);
    const omitted = shown.reduce((left, { count }) => left - count, group.total);
    return { omitted, rows: shown.map((problem) => ({ ...problem, others: each ? omitted : 0 })) };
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
        (row) => row.group.severity,
        (row) => badge(toneOf(row.group.severity), row.group.severity),
      ),
      textColumn("Code", (row) => row.group.code),
      textColumn(
        "Subject",
        (row) => row.subject,
        (row) => [subjectLink(row), row.others > 0 && ` and ${number(row.others)} more`],
      ),
      { ...textColumn("Problem", (row) => withHosts(row.message)), style: "prose" },
      { title: "Next step", style: "remedy", cell: nextStep },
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
  panel(
    "Problems",
    more("#volumes?show=unhealthy", "Affected volumes"),
    groups.length === 0 && isStale()
      ? empty("Health is unknown until the cluster answers again.")
      : findingList(groups),
  ),
];
