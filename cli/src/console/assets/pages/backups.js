// The backups in the console's repositories.

import { actionButton, actionColumn } from "../actions/buttons.js";
import { command } from "../command.js";
import { element } from "../dom.js";
import { ago, bytes, plural, time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { firstBackupAdvice, serviceAdvice } from "../service.js";
import { read } from "../store.js";
import { badge, heading, loaded, more, note, panel, toned } from "../widgets.js";

export const MOUNT_POINT = "/mnt/recovered";

/** @type {(repository: Repository, backup: Backup) => Content} */
const restoreButton = ({ address }, { id, volume }) =>
  actionButton("Restore", "backup-restore", {
    fixed: { backup: id, repo: address },
    suggested: { name: `${volume}-restored` },
    next: { page: "volumes", field: "name" },
  });

/** @type {(repository: Repository, backup: Backup) => Content} */
const mountCommand = ({ options }, { id, encrypted }) =>
  command("backup mount", [id, MOUNT_POINT], { ...options, ...(encrypted && { "volume-key-file": "FILE" }) });

/** When the backup was last known to be intact. @type {(backup: Backup) => Content} */
const verified = (backup) => {
  if (backup.damaged) return badge("bad", "damaged");
  return backup.verified ? time(backup.verified) : "not yet";
};

/** The id tells apart volumes that have had the same name. @type {(summary: Summary, backup: Backup) => Content} */
const owner = (summary, { volume, volumeId, cluster }) => [
  element("span", { class: "name" }, volume),
  " ",
  toned("muted", cluster === summary.cluster ? `v${volumeId}` : `v${volumeId} of cluster ${cluster.slice(0, 8)}`),
];

/** @type {(summary: Summary, repository: Repository, id: string, backups: Backup[]) => Content} */
const backupList = (summary, repository, id, backups) =>
  localList(backups, {
    id,
    order: "-taken",
    limit: 10,
    empty: "There are no backups yet.",
    columns: [
      {
        ...textColumn(
          "Volume",
          (one) => one.volume,
          (one) => owner(summary, one),
        ),
        style: "prose",
      },
      {
        title: "Taken",
        sort: "taken",
        key: (one) => Date.parse(one.snapshotTime),
        cell: (one) => [
          time(one.snapshotTime),
          element("div", { class: "muted" }, ago(summary.timeMs, Date.parse(one.snapshotTime))),
        ],
      },
      { ...textColumn("By", (one) => (one.policy ? `policy ${one.policy}` : "no policy")), style: "wraps" },
      figureColumn("Data", (one) => one.dataBytes, bytes),
      { title: "Verified", cell: verified },
      { title: "To get a file back", cell: (one) => mountCommand(repository, one) },
      ...actionColumn((/** @type {Backup} */ one) => restoreButton(repository, one)),
    ],
  });

/** @type {(repository: Repository) => Content} */
const formerNote = ({ options }) =>
  note(
    "No policy uses this repository any more, so its backups are neither pruned nor checked. This command removes it from the console, and deletes no backup: ",
    command("backup forget", [], options),
  );

/** @type {(summary: Summary, repository: Repository, id: string, volume?: Volume) => HTMLElement} */
function repositoryPanel(summary, repository, id, volume) {
  const { address, origin } = repository;
  const listing = read("backups", { repo: address, name: volume?.name, volumeId: volume?.id });
  const all = listing.value?.items ?? [];
  const own = all.filter(({ cluster, volumeId }) => !volume || (cluster === summary.cluster && volumeId === volume.id));
  const others = all.length - own.length;
  const policy = read("policies", { name: volume?.name }).value?.items.find(({ form }) => form.repo === address);
  const lacksBackups = own.length === 0 && Boolean(listing.value ?? listing.error);
  return panel(
    `Backups in ${address}`,
    undefined,
    loaded(listing, () => backupList(summary, repository, id, own)),
    others > 0 &&
      note(
        `This repository also has ${plural(others, "backup")} of another volume with this name, which was deleted or renamed, or is in another cluster. `,
        more(`#backups?${new URLSearchParams({ [`${id}.search`]: volume?.name ?? "" })}`, "Show them"),
      ),
    lacksBackups && policy && serviceAdvice(policy.name, address),
    origin === "former-policy" && formerNote(repository),
  );
}

/** One panel for each repository, with the backups of one volume or of all. @type {(summary: Summary, volume?: Volume) => Content} */
export const backupPanels = (summary, volume) =>
  loaded(read("repositories"), ({ items }) =>
    items.length === 0
      ? panel("Backups", undefined, note("There is no repository yet."), firstBackupAdvice(volume?.name))
      : items.map((one, index) =>
          repositoryPanel(summary, one, index === 0 ? "backups" : `backups-${index + 1}`, volume),
        ),
  );

/** @type {(summary: Summary) => Content} */
export const backups = (summary) => [heading("Backups"), backupPanels(summary)];
