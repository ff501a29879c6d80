// Hosts, chunkservers and meta nodes.

import { actionButton, actionColumn } from "../actions/buttons.js";
import { actions, command, commandText } from "../command.js";
import { bytes, MISSING, number, percent, place } from "../format.js";
import { withHosts } from "../hosts.js";
import { figureColumn, localList, remoteList, textColumn } from "../list.js";
import { loadColumns, loadPanel } from "../load.js";
import { spaceColumn, spaceOf } from "../space.js";
import { read } from "../store.js";
import {
  badge,
  empty,
  figure,
  heading,
  loaded,
  meter,
  note,
  panel,
  pressure,
  serverLink,
  tiles,
  toned,
} from "../widgets.js";
import { eventList } from "./events.js";
import { findingList } from "./health.js";
import { COLUMNS } from "./volumes.js";

/** @type {(server: Server) => string} */
function state(server) {
  const marks = /** @type {const} */ (["slow", "draining", "cordoned"]).filter((mark) => server[mark]);
  return server.alive ? marks.join(", ") || "up" : "down";
}

/** @type {(server: Server) => HTMLElement} */
const stateBadge = (server) => badge(state(server) === "up" ? "good" : server.alive ? "warning" : "bad", state(server));

/** @type {(disks: Disk[]) => Content} */
function diskHealth(disks) {
  const failing = disks.filter(({ health }) => health === "failing").length;
  if (failing > 0) return badge("warning", disks.length > 1 ? `${failing} of ${disks.length} failing` : "failing");
  const isGood = disks.length > 0 && disks.every(({ health }) => health === "good");
  return isGood ? badge("good", "good") : toned("muted", "unknown");
}

/** Several devices may share a disk. @type {(server: Server) => Content} */
function serverDisks({ devices }) {
  const failed = devices.filter((device) => device.failed).length;
  const disks = new Map(devices.flatMap((device) => device.disks).map((disk) => [disk.node, disk]));
  return failed > 0 ? badge("bad", `${failed} failed`) : diskHealth([...disks.values()]);
}

/** @type {(summary: Summary, servers: Server[]) => (Server & Partial<ServerLoad>)[]} */
function withLoad({ serverLoads }, servers) {
  const loads = new Map(serverLoads.map((load) => [load.server, load]));
  return servers.map((server) => ({ ...server, ...loads.get(server.id) }));
}

export const addServer = () =>
  commandText(`tidewater chunkserver run --data-dir DIRECTORY --meta ${read("actions").value?.endpoint ?? "ENDPOINT"}`);

/** @type {(summary: Summary, nodes: Server[]) => Content} */
const serverList = (summary, nodes) =>
  localList(withLoad(summary, nodes), {
    id: "servers",
    order: "server",
    empty: ["No chunkserver has joined the cluster.", addServer()],
    columns: [
      textColumn(
        "Server",
        (row) => `s${row.id}`,
        (row) => serverLink(row.id),
      ),
      textColumn("State", state, stateBadge),
      textColumn("Location", (row) => place(row.topology)),
      {
        title: "Utilisation",
        sort: "utilisation",
        key: (row) => row.utilization,
        cell: ({ utilization }) =>
          utilization == null ? MISSING : meter(utilization, percent(utilization), pressure(utilization)),
      },
      ...loadColumns(),
      figureColumn("Replicas", (row) => row.segments),
      figureColumn("Primaries", (row) => row.primaries),
      spaceColumn((row) => spaceOf(row)),
      { title: "Disks", cell: serverDisks },
    ],
  });

/** @type {(summary: Summary, members: Member[]) => Content} */
function memberList({ groups }, members) {
  const down = groups.find(({ code }) => code === "META_NODE_DOWN")?.findings.map(({ subject }) => subject);
  return localList(members, {
    id: "members",
    order: "node",
    brief: true,
    empty: "The cluster is not initialised.",
    columns: [
      textColumn("Node", (member) => withHosts(`m${member.id}`)),
      {
        title: "State",
        cell: (member) => (down?.includes(`m${member.id}`) ? badge("bad", "down") : badge("good", "up")),
      },
      textColumn("Role", (member) => (member.leader ? "leader" : member.voter ? "follower" : "learner")),
      textColumn("Address", (member) => member.address),
    ],
  });
}

/** @type {(host: Host) => Content} */
const maintenanceButton = ({ name, mode }) => [
  mode === "in-service" && actionButton("Start maintenance", "host-maintenance-start", { fixed: { host: name } }),
  mode === "maintenance" && actionButton("End maintenance", "host-maintenance-end", { fixed: { host: name } }),
];

/** @type {(hosts: Host[]) => Content} */
const hostList = (hosts) =>
  localList(hosts, {
    id: "hosts",
    order: "host",
    empty: "The cluster has no hosts.",
    columns: [
      textColumn("Host", (host) => host.name),
      textColumn(
        "State",
        (host) => host.state,
        (host) => [
          badge(host.state === "up" ? "good" : "bad", host.state),
          host.mode !== "in-service" && badge("warning", host.mode),
        ],
      ),
      textColumn("Roles", (host) => host.roles.join(", ")),
      textColumn("Address", (host) => host.addresses.join(", ") || MISSING),
      figureColumn("Attachments", (host) => host.attachments),
      ...actionColumn(maintenanceButton),
    ],
  });

/** @type {(summary: Summary) => Content} */
export const servers = (summary) => [
  heading("Servers"),
  panel(
    "Chunkservers",
    undefined,
    loaded(read("nodes"), ({ items }) => serverList(summary, items)),
    note(
      "IOPS, throughput and p99 cover the requests that a server answers as a primary. Utilisation covers all its work.",
    ),
  ),
  panel(
    "Meta nodes",
    undefined,
    loaded(read("members"), ({ items }) => memberList(summary, items)),
  ),
  panel(
    "Hosts",
    undefined,
    loaded(read("hosts"), ({ items }) => hostList(items)),
  ),
  actions({ "Add a server": addServer(), "Follow the load": command("top", ["servers"], { watch: true }) }),
];

/** @type {(title: string, of: (disk: Disk) => string) => Column<Device>} */
const diskColumn = (title, of) =>
  textColumn(title, (device) => device.disks.map((disk) => of(disk) || MISSING).join(", ") || MISSING);

/** @type {(device: Device, alive: boolean) => HTMLElement} */
function deviceBadge({ failed }, alive) {
  if (failed) return badge("bad", "failed");
  return alive ? badge("good", "in service") : badge("muted", "unknown");
}

/** @type {(server: Server) => Content} */
const deviceList = ({ id, devices, alive }) =>
  localList(devices, {
    id: "devices",
    order: "device",
    brief: true,
    empty: "The server has no devices.",
    columns: [
      textColumn("Device", (device) => device.name),
      textColumn("Tier", (device) => device.tier),
      { title: "State", cell: (device) => deviceBadge(device, alive) },
      spaceColumn((device) => device),
      { ...textColumn("Path", (device) => device.path ?? MISSING), style: "wraps" },
      diskColumn("Model", (disk) => disk.model),
      diskColumn("Serial number", (disk) => disk.serial),
      { title: "Disk health", cell: (device) => diskHealth(device.disks) },
      diskColumn("Wear", ({ wearPercent }) => (wearPercent == null ? "" : percent(wearPercent / 100))),
      { title: "To empty", cell: (device) => command("device drain", [`s${id}`, device.name]) },
    ],
  });

/** @type {(summary: Summary, name: string) => Content} */
export function server(summary, name) {
  const nodes = read("nodes");
  if (!nodes.value) return [heading(name), loaded(nodes, () => undefined)];
  const found = withLoad(summary, nodes.value.items).find(({ id }) => `s${id}` === name);
  if (!found) return [heading(name), empty("There is no such server.")];
  const groups = summary.groups.map((group) => {
    const findings = group.findings.filter(({ subject }) => subject.split("/")[0] === name);
    return { ...group, findings, summaries: [], total: findings.length };
  });
  const space = spaceOf(found);
  const volumes = remoteList(
    "volume-page",
    { server: found.id },
    { id: "volumes", order: "-iops", limit: 10, columns: COLUMNS, empty: "The server stores no replicas." },
  );
  return [
    heading(withHosts(name), stateBadge(found)),
    tiles({
      Utilisation: figure(percent(found.utilization), "of its busiest device or its threads"),
      "Space used": figure(bytes(space.usedBytes), `of ${bytes(space.capacityBytes)}`),
      Replicas: figure(number(found.segments), `${number(found.primaries)} as primary`),
      Host: figure(found.topology.host || MISSING, place({ ...found.topology, host: "" }).replace(MISSING, "")),
    }),
    groups.some(({ total }) => total > 0) && panel("Problems", undefined, findingList(groups, 1)),
    loadPanel(summary, "server", name, { now: found.load }),
    panel("Devices", undefined, deviceList(found)),
    panel("Volumes with a replica here", undefined, volumes),
    panel("Events", undefined, eventList(name, { limit: 10 })),
    actions({
      "Show its state": command("node show", [name]),
      "Stop placing replicas here": !found.cordoned && command("node cordon", [name]),
      "Return it to service": found.cordoned && command("node uncordon", [name]),
      "Move its replicas away": command("node drain", [name]),
      "Remove it": command("node remove", [name]),
    }),
  ];
}
