// Running jobs, and migrations.

import { actionButton, actionColumn } from "../actions/buttons.js";
import { command } from "../command.js";
import { bytes, MISSING, number, servers, time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { read } from "../store.js";
import { badge, heading, link, loaded, meter, panel, volumeLink } from "../widgets.js";

/** @type {(job: Job) => Content} */
function progress({ done, total, unit }) {
  if (total === 0) return MISSING;
  const text = unit === "bytes" ? `${bytes(done)} of ${bytes(total)}` : `${number(done)} of ${number(total)} ${unit}`;
  return meter(done / total, text);
}

/** @type {(job: Job) => boolean} */
const canCancel = ({ kind }) => kind !== "rebuild";

/** @type {(brief: boolean) => Content} */
export function jobList(brief) {
  /** @type {Column<Job>[]} */
  const columns = [
    textColumn("Job", (job) => job.id),
    { ...textColumn("Subject", (job) => job.subject), style: "name" },
    textColumn(
      "State",
      (job) => job.state,
      (job) => badge(job.state === "running" ? "active" : "warning", job.state),
    ),
    { title: "Progress", sort: "progress", key: (job) => (job.total ? job.done / job.total : null), cell: progress },
    { title: "Started", sort: "started", key: (job) => job.started, cell: (job) => time(job.started) },
    { ...textColumn("Detail", (job) => job.detail), style: "prose" },
    { title: "To cancel", cell: (job) => canCancel(job) && command("job cancel", [job.id]) },
    ...actionColumn(
      (/** @type {Job} */ job) => canCancel(job) && actionButton("Cancel", "job-cancel", { fixed: { id: job.id } }),
    ),
  ];
  const options = brief ? { brief, limit: 6, columns: columns.slice(0, 4) } : { columns };
  return loaded(read("jobs"), ({ items }) =>
    localList(items, { id: "jobs", order: "job", empty: "No job is running.", ...options }),
  );
}

/** @type {(migration: Migration) => Content} */
function phase({ state, paused, endedMs, progressPercent }) {
  if (endedMs != null) return badge(state === "done" ? "good" : "warning", state);
  const text = paused ? `${state} (paused)` : state;
  return progressPercent == null ? text : meter(progressPercent / 100, text);
}

/** @type {(migration: Migration) => Content} */
const nextStep = ({ id, endedMs, paused }) =>
  command(`migration ${endedMs != null ? "show" : paused ? "resume" : "rollback"}`, [id]);

/** @type {(migrations: Migration[], limit?: number) => Content} */
export const migrationList = (migrations, limit) =>
  localList(migrations, {
    id: "migrations",
    order: "-started",
    limit,
    empty: "There are no migrations.",
    columns: [
      { title: "Started", sort: "started", key: (one) => one.startedMs, cell: (one) => time(one.startedMs) },
      textColumn(
        "Volume",
        (one) => one.volume,
        (one) => volumeLink(one.volume),
      ),
      textColumn("Phase", (one) => one.state, phase),
      textColumn(
        "Reason",
        (one) => one.reason,
        (one) => (one.decision == null ? one.reason : link(one.reason, "decisions", one.decision)),
      ),
      textColumn("Move", (one) => `${servers(one.sources)} → ${servers(one.destinations)}`),
      figureColumn("Size", (one) => one.bytes, bytes),
      { ...textColumn("Detail", (one) => one.detail), style: "prose" },
      { title: "Command", cell: nextStep },
    ],
  });

/** @type {() => Content} */
export const jobs = () => [
  heading("Jobs"),
  panel("Running jobs", undefined, jobList(false)),
  panel(
    "Migrations",
    undefined,
    loaded(read("migrations"), ({ items }) => migrationList(items)),
  ),
];
