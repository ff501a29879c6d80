//! Snapshot cuts and deletions for simulators.

use tidewater_proto::{ids::VolumeId, rpc};

use super::{Command, Entry, Millis, SimMeta};
use crate::{
    schedule::snapshot::Progress,
    state::snapshot::{Begin, Op, TableReport},
};

impl Command {
    /// Begins a cut in which the primaries hold writes for at most `hold_ms`.
    pub fn begin_snapshot(volume: &str, name: String, hold_ms: u32) -> Self {
        let volumes = vec![volume.to_owned()];
        let begin = Begin { volumes, name, hold_ms, ..Begin::default() };
        Self(Entry::Snapshot(Op::Begin(begin)))
    }

    /// Begins a cut that is prepared before writes are held.
    pub fn prepare_snapshot(volume: &str, name: String) -> Self {
        let volumes = vec![volume.to_owned()];
        let begin = Begin { volumes, name, ..Begin::default() };
        Self(Entry::Snapshot(Op::Prepare(begin)))
    }

    /// Deletes a snapshot.
    pub fn delete_snapshot(volume: &str, name: String) -> Self {
        let volume = volume.to_owned();
        let actor = "operator".to_owned();
        Self(Entry::Snapshot(Op::Delete { volume, name, actor }))
    }
}

impl SimMeta {
    /// The id of a snapshot and whether its cut has finished.
    pub fn snapshot(&self, volume: VolumeId, name: &str) -> Option<(u64, bool)> {
        let (key, _) = self.state.snapshots.named(volume, name)?;
        Some((key.id, !self.state.snapshots.cuts.contains(&key.id)))
    }

    /// Takes a primary's report, and builds the command that it calls for, if any.
    pub fn report_snapshots(&mut self, report: &rpc::SnapshotReport) -> Option<Command> {
        self.cuts.report(&self.state, report);
        let table = TableReport::current(&self.state, report)?;
        Some(Command(Entry::Snapshot(Op::Reconcile(vec![table]))))
    }

    /// Builds the command that ends the cut proposed at `proposed`, or returns `None` while it must continue.
    pub fn end_cut(&self, id: u64, proposed: Millis, now: Millis) -> Option<Command> {
        let op = match self.cuts.progress(&self.state, id, proposed, now) {
            Progress::Awaits(_) | Progress::Prepared => return None,
            Progress::Consistent => Op::Finish { id },
            Progress::Late(_) | Progress::NoSpace(_) => Op::Abort { id },
        };
        Some(Command(Entry::Snapshot(op)))
    }

    /// Whether the cut `id` is being prepared.
    pub fn is_preparing(&self, id: u64) -> bool {
        self.state.snapshots.cuts.get(&id).is_some_and(|cut| cut.hold_ms == 0)
    }

    /// Builds the command that ends the preparation of a cut, or returns `None` while it must continue.
    pub fn end_preparation(&mut self, id: u64, hold_ms: u32, now: Millis) -> Option<Command> {
        self.cuts.observe(&self.state, id, now);
        let op = match self.cuts.progress(&self.state, id, now, now) {
            Progress::Awaits(_) | Progress::Consistent => return None,
            Progress::Prepared => Op::Hold { id, hold_ms },
            Progress::Late(_) | Progress::NoSpace(_) => Op::Abort { id },
        };
        Some(Command(Entry::Snapshot(op)))
    }
}
