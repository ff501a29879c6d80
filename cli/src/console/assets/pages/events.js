// The audit trail.

import { actions, command } from "../command.js";
import { time } from "../format.js";
import { withHosts } from "../hosts.js";
import { remoteList, textColumn } from "../list.js";
import { heading, panel, toned } from "../widgets.js";

/** Kinds of events that follow from a fault. */
const FAULTS = /^(member-(lost|damaged)|primary-replaced|set-(forced|recovering)|server-slow)$/;
/** Kinds whose subject is a chunkserver. */
const OF_SERVER = /^(server|device)-/;
/** Kinds whose detail may hold the name of a volume or a snapshot, which can look like an id. */
const WITH_NAMES = /^(volume|snapshot|backup|standby|job|program)-/;

/** @type {(row: { kind: string, reason: string, detail: string }) => string} */
function detailOf({ kind, reason, detail }) {
  const text = [reason, detail].filter(Boolean).join(": ");
  return WITH_NAMES.test(kind) ? text : withHosts(text);
}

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
        textColumn(
          "Kind",
          (row) => row.kind,
          (row) => (FAULTS.test(row.kind) ? toned("warning", row.kind) : row.kind),
        ),
        {
          ...textColumn("Subject", (row) => (OF_SERVER.test(row.kind) ? withHosts(row.subject) : row.subject)),
          style: "name",
        },
        textColumn("Actor", (row) => withHosts(row.actor)),
        { title: "Detail", style: "prose", cell: detailOf },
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
