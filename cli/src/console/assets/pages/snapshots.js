// The snapshots and clones of one volume.

import { actionButton, actionColumn } from "../actions/buttons.js";
import { command } from "../command.js";
import { time } from "../format.js";
import { localList, textColumn } from "../list.js";
import { read } from "../store.js";
import { badge, joined, loaded, panel, toned, volumeLink } from "../widgets.js";
import { MOUNT_POINT } from "./backups.js";

const CLONES_SHOWN = 10;

/** @type {(volume: string) => Content} */
export function snapshotButton(volume) {
  const snapshot = `manual-${new Date().toISOString().replace(/[-:]|\.\d+/g, "")}`;
  return actionButton("Take snapshot", "snapshot-create", { fixed: { volume }, suggested: { snapshot } });
}

/** @type {(volume: string, snapshot: Snapshot) => Content} */
function rowButtons(volume, { name }) {
  const fixed = { volume, snapshot: name };
  const next = { page: "volumes", field: "name" };
  return [
    actionButton("Clone", "snapshot-clone", { fixed, suggested: { name: `${volume}-clone` }, next }),
    actionButton("Roll back", "snapshot-rollback", { fixed }, "danger"),
    actionButton("Delete", "snapshot-delete", { fixed }, "danger"),
  ];
}

/** @type {(snapshot: Snapshot) => Content} */
function cloneLinks({ clones }) {
  if (clones.length === 0) return toned("muted", "none");
  const omitted = clones.length - CLONES_SHOWN;
  return [joined(clones.slice(0, CLONES_SHOWN).map(volumeLink)), omitted > 0 && ` and ${omitted} more`];
}

/** @type {(volume: Volume, snapshots: Snapshot[]) => Content} */
const snapshotList = ({ name, encrypted }, snapshots) =>
  localList(snapshots, {
    id: "snapshots",
    order: "-taken",
    limit: 10,
    empty: "The volume has no snapshots. Take one to clone the volume, or to roll it back later.",
    columns: [
      { ...textColumn("Snapshot", (one) => one.name), style: "prose" },
      { title: "Taken", sort: "taken", key: (one) => Date.parse(one.created), cell: (one) => time(one.created) },
      textColumn(
        "State",
        (one) => one.state,
        (one) => badge(one.state === "ready" ? "good" : "warning", one.state),
      ),
      {
        ...textColumn("By", (one) => (one.policy ? `policy ${one.policy}` : one.scheduled ? "schedule" : "request")),
        style: "wraps",
      },
      { ...textColumn("Clones", (one) => one.clones.join(" "), cloneLinks), style: "wraps" },
      {
        title: "To get a file back",
        cell: (one) =>
          command("snapshot mount", [`${name}@${one.name}`, MOUNT_POINT], encrypted ? { "key-file": "FILE" } : {}),
      },
      ...actionColumn((/** @type {Snapshot} */ one) => rowButtons(name, one)),
    ],
  });

/** @type {(volume: Volume) => HTMLElement} */
export const snapshotPanel = (volume) =>
  panel(
    "Snapshots and clones",
    undefined,
    loaded(read("snapshots", { name: volume.name }), ({ items }) => snapshotList(volume, items)),
  );
