// The live restore or import that still copies a volume's data.

import { command } from "../command.js";
import { bytes, percent } from "../format.js";
import { read } from "../store.js";
import { badge, facts, meter, more, note, panel } from "../widgets.js";

/** @type {(restore: Restore) => number | null} */
const fraction = ({ doneBytes, source }) => (source?.dataBytes ? doneBytes / source.dataBytes : null);

/** @type {(row: VolumeRow) => Content} */
export const restoreBadge = ({ restore }) => restore && badge("active", `restoring ${percent(fraction(restore))}`);

/** @type {(name: string, restore: Restore) => HTMLElement} */
export function restorePanel(name, restore) {
  const { doneBytes, source } = restore;
  const job = read("jobs").value?.items.find(({ kind, subject }) => kind === "restore" && subject === name);
  const isStopped = job !== undefined && job.state !== "running";
  const pairs = {
    From: source?.backup ? `backup ${source.backup} in ${source.location}` : (source?.location ?? "unknown"),
    Copied: source && meter(fraction(restore) ?? 0, `${bytes(doneBytes)} of ${bytes(source.dataBytes)}`),
    Job: job && badge(isStopped ? "bad" : "active", job.state),
    "To resume": isStopped && source?.backup && command("backup restore", [], { resume: name, ...source.options }),
  };
  const access = isStopped
    ? "No job is copying, so reads of missing data wait and then fail."
    : "The volume is usable. A read of missing data waits while the job fetches it.";
  return panel(
    "Live restore",
    more("#jobs", "All jobs"),
    facts(pairs),
    note(access, " The volume can have no snapshot or backup until all data is copied."),
  );
}
