// The list of volumes.

import { actionButton, actionColumn, buttons } from "../actions/buttons.js";
import { actions, command } from "../command.js";
import { ago, bytes, duration, MISSING, number, percent, plural, time } from "../format.js";
import { figureColumn, localList, remoteList, textColumn } from "../list.js";
import { loadColumns } from "../load.js";
import { setting, withSettings } from "../route.js";
import { read } from "../store.js";
import { badge, choices, heading, meter, panel, pressure, toned, volumeLink } from "../widgets.js";
import { healthBadge } from "./health.js";
import { restoreBadge } from "./restore.js";

/** @type {(row: VolumeRow) => Content} */
export function replicas({ replicas, replicasUp }) {
  if (replicasUp == null) return number(replicas);
  // A migration adds its replicas before it removes the old ones.
  if (replicasUp > replicas) return `${replicas} + ${replicasUp - replicas}`;
  const text = `${replicasUp} of ${replicas}`;
  return replicasUp < replicas ? toned("warning", text) : text;
}

/** @type {(row: VolumeRow) => Content} */
export function lastBackup({ backup, standby }) {
  if (standby) {
    const lag = standby.lagMs == null ? "standby, no data yet" : `standby, ${duration(standby.lagMs)} behind`;
    return standby.overdue ? toned("warning", `${lag}, overdue`) : lag;
  }
  if (backup === undefined) return MISSING;
  // The browser's clock may differ from the cluster's.
  const nowMs = read("summary").value?.timeMs ?? Date.now();
  const text = backup?.snapshotMs ? ago(nowMs, backup.snapshotMs) : "none";
  return backup?.overdue ? toned("warning", `${text}, overdue`) : backup?.snapshotMs ? text : toned("muted", text);
}

/** @type {(row: VolumeRow) => Content} */
function state(row) {
  const ratio = row.load?.throttledRatio;
  return [
    healthBadge(row),
    row.restore && [" ", restoreBadge(row)],
    Boolean(ratio) && [" ", badge("active", `throttled ${percent(ratio)}`)],
  ];
}

/** @type {Column<VolumeRow>[]} */
export const BRIEF_COLUMNS = [
  textColumn(
    "Name",
    (row) => row.name,
    (row) => [volumeLink(row.name), Boolean(row.encrypted) && [" ", badge("muted", "encrypted")]],
  ),
  { title: "Health", sort: "health", cell: state },
  ...loadColumns(),
];

/** @type {Column<VolumeRow>[]} */
export const COLUMNS = [
  ...BRIEF_COLUMNS,
  figureColumn(
    "Replicas",
    (row) => row.replicas,
    (_, row) => replicas(row),
  ),
  figureColumn("Used", (row) => row.usedBytes, bytes),
  figureColumn("Size", (row) => row.sizeBytes, bytes),
  figureColumn("Snapshots", (row) => row.snapshots),
  { title: "Last backup", sort: "backup", cell: lastBackup },
  {
    title: "Attached by",
    style: "name",
    cell: (row) => row.programs.map((name) => name || "(unnamed)").join(", ") || toned("muted", "none"),
  },
];

export const createVolume = () => command("volume create", ["NAME"], { size: "10G" });

export const createButton = () =>
  actionButton(
    "Create volume",
    "volume-create",
    { suggested: { size: "10GiB" }, next: { page: "volumes", field: "name" } },
    "primary",
  );

/** @type {(volume: DeletedVolume) => Content} */
function trashButtons({ name, id }) {
  const fixed = { volume: name, id: `v${id}` };
  return [
    actionButton("Restore", "volume-trash-restore", { fixed }),
    actionButton("Destroy", "volume-trash-purge", { fixed }, "danger"),
  ];
}

/** @type {(deleted: DeletedVolume[]) => Content} */
const trashList = (deleted) =>
  localList(deleted, {
    id: "trash",
    order: "-deleted",
    limit: 10,
    empty: "The trash is empty.",
    columns: [
      { ...textColumn("Name", (row) => row.name), style: "name" },
      textColumn("Id", (row) => `v${row.id}`),
      figureColumn("Size", (row) => row.sizeBytes, bytes),
      { title: "Deleted", sort: "deleted", key: (row) => Date.parse(row.deleted), cell: (row) => time(row.deleted) },
      { title: "Kept until", cell: (row) => time(row.purge) },
      ...actionColumn(trashButtons),
    ],
  });

/** @type {(quota: Quota) => number} */
const share = ({ provisionedBytes, limitBytes }) => (limitBytes > 0 ? provisionedBytes / limitBytes : 1);

/** @type {(quotas: Quota[]) => Content} */
const quotaList = (quotas) =>
  localList(quotas, {
    id: "quotas",
    order: "-provisioned",
    empty: "There are no quotas.",
    columns: [
      textColumn("Prefix", (row) => row.prefix ?? `Cluster (${row.overcommit} × capacity, all replicas)`),
      figureColumn("Volumes", (row) => row.volumes),
      {
        title: "Provisioned",
        sort: "provisioned",
        key: share,
        cell: (row) =>
          meter(share(row), `${bytes(row.provisionedBytes)} of ${bytes(row.limitBytes)}`, pressure(share(row))),
      },
    ],
  });

/** @type {(summary: Summary) => Content} */
export function volumes(summary) {
  const unhealthy = setting("show") === "unhealthy";
  const affected = number(summary.volumesError + summary.volumesWarning);
  const filter = choices("Filter", [
    { text: "All", href: withSettings({ show: "", "volumes.page": "" }), chosen: !unhealthy },
    {
      text: `With problems (${affected})`,
      href: withSettings({ show: "unhealthy", "volumes.page": "" }),
      chosen: unhealthy,
    },
  ]);
  const list = remoteList(
    "volume-page",
    { unhealthy },
    {
      id: "volumes",
      order: "-health",
      columns: COLUMNS,
      filter: summary.volumes > 0 && filter,
      empty: unhealthy ? "No volume has a problem." : ["There are no volumes yet.", createVolume()],
    },
  );
  const quotas = read("quotas").value?.items ?? [];
  const deleted = read("trash").value?.items ?? [];
  return [
    heading("Volumes", buttons(createButton())),
    panel("All volumes", toned("muted", plural(summary.volumes, "volume")), list),
    deleted.length > 0 && panel("Trash", undefined, trashList(deleted)),
    quotas.length > 0 && panel("Quotas", undefined, quotaList(quotas)),
    actions({ "Create a volume": createVolume(), "List deleted volumes": command("volume trash list") }),
  ];
}
