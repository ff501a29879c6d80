// The audit trail.

import { actions, command } from "../command.js";
import { time } from "../format.js";
import { withHosts } from "../hosts.js";
import { remoteList, textColumn } from "../list.js";
import { heading, panel, toned } from "../widgets.js";

/** Kinds of events that follow from a fault. */
const FAULTS = /^(member-(lost|damaged)|primary-replaced|set-(forced|recovering)|server-(down|slow))$/;

/** @type {(subject: string | undefined, options: { limit?: number, brief?: boolean }) => Content} */
export const eventList = (subject, options) =>
  remoteList(
    "event-page",
    { name: subject },
    {
      id: "events",
      order: "-time",
      empty: "No events have been recorded.",
      columns: [
        { title: "Time", sort: "time", cell: (row) => time(row.timeMs) },
        { title: "Event", style: "prose", cell: (row) => withHosts(row.message) },
        textColumn(
          "Kind",
          (row) => row.kind,
          (row) => (FAULTS.test(row.kind) ? toned("warning", row.kind) : row.kind),
        ),
        textColumn("Actor", (row) => withHosts(row.actor)),
      ],
      ...options,
    },
  );

/** @type {() => Content} */
export const events = () => [
  heading("Events"),
  panel("Audit trail", undefined, eventList(undefined, {})),
  actions({ "Follow new events": command("event list", [], { watch: true }) }),
];
