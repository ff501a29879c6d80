// Programs with their load and SLO, and the standbys of supervised programs.

import { actions, command } from "../command.js";
import { bytes, latency, MISSING, measure, number, place, rate } from "../format.js";
import { figureColumn, localList, remoteList, textColumn } from "../list.js";
import { loadColumns, loadPanel } from "../load.js";
import { read } from "../store.js";
import { badge, facts, heading, joined, link, loaded, panel, toned, volumeLink } from "../widgets.js";
import { eventList } from "./events.js";

/** @type {(slo: Slo) => string} */
export const objective = ({ p99Seconds, iops, bytesPerSecond }) =>
  [p99Seconds && `p99 ${latency(p99Seconds)}`, iops && `${number(iops)} IOPS`, bytesPerSecond && rate(bytesPerSecond)]
    .filter(Boolean)
    .join(", ");

/** @type {(program: ProgramRow) => Content} */
function objectiveCell({ slo, load }) {
  if (!slo) return slo === null ? toned("muted", "none") : MISSING;
  const isMissed = slo.p99Seconds && load?.p99Seconds && load.p99Seconds > slo.p99Seconds;
  return isMissed ? toned("warning", `${objective(slo)} (above)`) : objective(slo);
}

/** @type {(program: ProgramRow) => Content} */
function volumesCell({ volumes, volumeCount }) {
  if (volumeCount === 0) return toned("muted", "none");
  return [
    joined(volumes.map(volumeLink)),
    volumeCount > volumes.length && ` and ${number(volumeCount - volumes.length)} more`,
  ];
}

/** @type {(program: Supervised) => number} */
const readyStandbys = ({ agents }) => agents.filter(({ active, unavailable }) => !active && !unavailable).length;

/** @type {(program: Supervised) => HTMLElement} */
function phase({ phase, paused, enabled }) {
  if (phase === "serving") return paused ? badge("warning", "failover paused") : badge("good", phase);
  return badge(phase === "failed" ? "bad" : enabled ? "warning" : "muted", phase);
}

/** @type {(programs: Supervised[], brief: boolean) => Content} */
export function standbyList(programs, brief) {
  /** @type {Column<Supervised>[]} */
  const columns = [
    textColumn(
      "Program",
      (row) => row.name,
      (row) => link(row.name, "programs", row.name),
    ),
    textColumn("Phase", (row) => row.phase, phase),
    textColumn("Active", (row) => row.activeInstance || MISSING),
    figureColumn("Standbys", readyStandbys, (count, row) =>
      count || !row.enabled ? `${count} ready` : toned("warning", "none ready"),
    ),
    figureColumn("Failovers", (row) => row.failovers),
    { ...textColumn("Detail", (row) => row.waiting || row.reason || row.lastChange), style: "prose" },
    { title: "To switch over", cell: (row) => command("program switchover", [row.name]) },
  ];
  const options = brief ? { brief, limit: 6, columns: columns.slice(0, 4) } : { limit: 10, columns };
  return localList(programs, {
    id: "standbys",
    order: "standbys",
    empty: "No program is supervised for failover.",
    ...options,
  });
}

/** @type {(targets: IscsiTarget[]) => Content} */
const targetList = (targets) =>
  localList(targets, {
    id: "targets",
    order: "target",
    limit: 10,
    empty: "There are no iSCSI targets.",
    columns: [
      textColumn(
        "Target",
        (row) => row.name,
        (row) => link(row.name, "programs", row.program),
      ),
      textColumn(
        "Volume",
        (row) => row.volume,
        (row) => volumeLink(row.volume),
      ),
      textColumn("Phase", (row) => row.phase),
      textColumn("Active", (row) => row.activeInstance || MISSING),
      figureColumn("Sessions", (row) => row.sessions.length),
      { ...textColumn("Detail", (row) => row.status), style: "prose" },
    ],
  });

/** @type {(target: IscsiTarget) => Content} */
const targetDetail = ({ iqn, portals, reservedBy, sessions }) => [
  facts({ IQN: iqn, Portals: portals.join(", ") || MISSING, "Reserved by": reservedBy || MISSING }, "inline"),
  localList(sessions, {
    id: "sessions",
    order: "initiator",
    limit: 10,
    empty: "No initiator is logged in.",
    columns: [
      textColumn("Initiator", (row) => row.initiator),
      textColumn("From", (row) => row.address),
      textColumn("Portal", (row) => row.portal),
      figureColumn("Read", (row) => row.readBytes, bytes),
      figureColumn("Written", (row) => row.writtenBytes, bytes),
    ],
  }),
];

/** @type {() => Content} */
export function programs() {
  const targets = read("iscsi").value?.items ?? [];
  const list = remoteList(
    "program-page",
    {},
    {
      id: "programs",
      order: "name",
      empty: "There are no programs. A program appears when it attaches a volume.",
      columns: [
        textColumn(
          "Name",
          (row) => row.name,
          (row) => link(row.name, "programs", row.name),
        ),
        { title: "Volumes", sort: "volumes", style: "prose", cell: volumesCell },
        { title: "Instances", style: "name", cell: (row) => row.instances.join(", ") || MISSING },
        ...loadColumns(),
        { title: "SLO", cell: objectiveCell },
        figureColumn("Affinity", (row) => row.load?.affinity),
        figureColumn(
          "CPU",
          (row) => row.load?.cpuCores,
          (cores) => (cores == null ? MISSING : `${measure(cores)} cores`),
        ),
        figureColumn("Memory", (row) => row.load?.memoryBytes, bytes),
      ],
    },
  );
  return [
    heading("Programs"),
    panel("All programs", undefined, list),
    panel(
      "Failover",
      undefined,
      loaded(read("standbys"), ({ items }) => standbyList(items, false)),
    ),
    targets.length > 0 && panel("iSCSI targets", undefined, targetList(targets)),
  ];
}

/** @type {(program: Supervised) => Content} */
const agentList = ({ agents }) =>
  localList(agents, {
    id: "agents",
    order: "instance",
    brief: true,
    empty: "No agent is running.",
    columns: [
      textColumn("Instance", (agent) => agent.instance),
      {
        title: "Role",
        cell: ({ active, unavailable }) =>
          active ? badge("good", "active") : unavailable ? badge("warning", "unavailable") : badge("active", "standby"),
      },
      textColumn("Location", (agent) => place(agent.topology)),
      textColumn("Address", (agent) => agent.address),
      { title: "Detail", style: "prose", cell: (agent) => !agent.active && agent.unavailable },
    ],
  });

/** @type {(summary: Summary, name: string) => Content} */
export function program(summary, name) {
  // Sixteen words are the most that a search may have.
  const found = read("program-page", { query: name.split(/\s+/, 16).join(" "), limit: 200 });
  const row = found.value?.items.find((one) => one.name === name);
  const supervised = read("standbys").value?.items.find((one) => one.name === name);
  const target = read("iscsi").value?.items.find((one) => one.program === name);
  const about = loaded(found, () =>
    row
      ? facts(
          { Volumes: volumesCell(row), Instances: row.instances.join(", ") || MISSING, SLO: objectiveCell(row) },
          "inline",
        )
      : "The program is not registered, and has no volume attached.",
  );
  return [
    heading(name, supervised && phase(supervised)),
    panel("Summary", undefined, about),
    target && panel("iSCSI target", undefined, targetDetail(target)),
    supervised && panel("Agents", undefined, agentList(supervised)),
    loadPanel(summary, "program", name, { now: row?.load, slo: row?.slo }),
    panel("Events", undefined, eventList(name, { limit: 10 })),
    actions({
      "Show its state": command("program show", [name]),
      "Set an SLO": command("slo set", [], { program: name, p99: "10ms" }),
      "Switch to a standby": supervised && command("program switchover", [name]),
      [supervised?.paused ? "Resume failover" : "Pause failover"]:
        supervised && command(`program ${supervised.paused ? "resume" : "pause"}`, [name]),
    }),
  ];
}
