// The first page: problems, load, capacity, jobs, standbys and recent events.

import { loginButton } from "../actions/login.js";
import { bytes, MISSING, number, percent, plural } from "../format.js";
import { withHosts } from "../hosts.js";
import { remoteList } from "../list.js";
import { loadPanel } from "../load.js";
import { pooledSpace, tierSpace } from "../space.js";
import { isStale, read } from "../store.js";
import { columns, empty, figure, heading, loaded, more, panel, tiles, toned } from "../widgets.js";
import { eventList } from "./events.js";
import { findingList } from "./health.js";
import { jobList } from "./jobs.js";
import { standbyList } from "./programs.js";
import { addServer } from "./servers.js";
import { BRIEF_COLUMNS, createButton, createVolume } from "./volumes.js";

const ROWS = 5;

/** @type {(summary: Summary) => HTMLElement} */
function totals({ servers, serversAlive, serverLoads, volumes, volumesError, volumesWarning }) {
  const affected = volumesError + volumesWarning;
  const state =
    affected > 0 ? toned(volumesError ? "bad" : "warning", `${number(affected)} with problems`) : "all healthy";
  const nodes = read("nodes").value?.items;
  const space = nodes?.length ? pooledSpace(nodes) : undefined;
  const [busiest] = serverLoads
    .filter(({ utilization }) => utilization != null)
    .toSorted((a, b) => (b.utilization ?? 0) - (a.utilization ?? 0));
  return tiles({
    Chunkservers: figure(
      `${serversAlive} of ${servers} up`,
      serversAlive < servers && toned("bad", `${plural(servers - serversAlive, "server")} down`),
    ),
    Volumes: figure(number(volumes), volumes > 0 && !isStale() && state),
    "Space used": figure(bytes(space?.usedBytes), space && `of ${bytes(space.capacityBytes)}, counting all replicas`),
    "Highest utilisation": figure(
      busiest ? percent(busiest.utilization) : MISSING,
      busiest && withHosts(`on s${busiest.server}`),
    ),
  });
}

/** @type {(summary: Summary) => Content} */
export function overview(summary) {
  const busiest = remoteList(
    "volume-page",
    {},
    {
      id: "volumes",
      order: "-iops",
      limit: ROWS,
      brief: true,
      columns: BRIEF_COLUMNS,
      empty: ["There are no volumes yet.", createVolume()],
    },
  );
  return [
    heading("Overview"),
    totals(summary),
    summary.servers === 0 &&
      panel("Get started", undefined, empty("Start a chunkserver to give the cluster space.", addServer())),
    summary.servers > 0 &&
      summary.volumes === 0 &&
      panel(
        "Get started",
        undefined,
        empty("Create a volume, and then protect it with a policy.", createButton() ?? loginButton("Log in to begin")),
      ),
    summary.groups.length > 0 && panel("Problems", more("#health", "All problems"), findingList(summary.groups, 1)),
    loadPanel(summary, "cluster", undefined, { now: summary.load }),
    columns(
      "use",
      panel("Busiest volumes", more("#volumes?volumes.sort=-iops", "All volumes"), busiest),
      panel("Capacity", more("#forecast", "Forecast"), tierSpace()),
    ),
    columns(
      "work",
      panel("Running jobs", more("#jobs", "All jobs"), jobList(true)),
      panel(
        "Standbys",
        more("#programs", "All programs"),
        loaded(read("standbys"), ({ items }) => standbyList(items, true)),
      ),
    ),
    panel("Recent events", more("#events", "All events"), eventList(undefined, { limit: 8, brief: true })),
  ];
}
