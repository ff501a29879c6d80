// The backups in the console's repositories.

import { actionButton, actionColumn } from "../actions/buttons.js";
import { command } from "../command.js";
import { bytes, time } from "../format.js";
import { figureColumn, localList, textColumn } from "../list.js";
import { read } from "../store.js";
import { badge, empty, heading, loaded, panel } from "../widgets.js";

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

/** @type {(repository: Repository, id: string, backups: Backup[]) => Content} */
const backupList = (repository, id, backups) =>
  localList(backups, {
    id,
    order: "-taken",
    limit: 10,
    empty: "There are no backups yet.",
    columns: [
      { ...textColumn("Volume", (one) => one.volume), style: "name" },
      {
        title: "Taken",
        sort: "taken",
        key: (one) => Date.parse(one.snapshotTime),
        cell: (one) => time(one.snapshotTime),
      },
      figureColumn("Data", (one) => one.dataBytes, bytes),
      { title: "Verified", cell: verified },
      { title: "To get a file back", style: "wrapped", cell: (one) => mountCommand(repository, one) },
      ...actionColumn((/** @type {Backup} */ one) => restoreButton(repository, one)),
    ],
  });

/** One panel for each repository, with the backups of one volume or of all. @type {(volume?: string) => Content} */
export const backupPanels = (volume) =>
  read("repositories").value?.items.map((repository, index) =>
    panel(
      `Backups in ${repository.address}`,
      undefined,
      loaded(read("backups", { repo: repository.address, name: volume }), ({ items }) =>
        backupList(repository, index === 0 ? "backups" : `backups-${index + 1}`, items),
      ),
    ),
  );

const noRepository = () =>
  panel(
    "Repositories",
    undefined,
    empty(
      "There is no repository yet. Give one to a policy, or start the console with --repo.",
      command("policy set", ["NAME"], { repo: "LOCATION" }),
    ),
  );

/** @type {() => Content} */
export const backups = () => [
  heading("Backups"),
  loaded(read("repositories"), ({ items }) => (items.length > 0 ? backupPanels() : noRepository())),
];
