#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Purges deleted volumes after their retention period. Each leader adds time from its own monotonic clock
//! to the recorded total, so clock skew cannot cause an early purge.

use std::collections::BTreeMap;

use tidewater_proto::ids::{Revision, VolumeId};

use super::World;
use crate::{
    fleet::Millis,
    state::{command::Command, rows::Trashed},
};

/// Interval for recording a volume's time in the trash, which bounds the time lost on a leader change.
pub(super) const TRASH_RECORD_MS: Millis = 10 * 60 * 1_000;

/// Tracks how long each volume has been in the trash.
#[derive(Clone, Debug, Default)]
pub(super) struct TrashExpiry {
    timers: BTreeMap<VolumeId, Timer>,
}

/// This leader's timer for one deletion of a volume.
#[derive(Clone, Copy, Debug)]
struct Timer {
    deletion: Revision,
    /// When this leader first saw the deletion. `before_ms` had been recorded by then.
    since: Millis,
    before_ms: u64,
}

impl TrashExpiry {
    /// Purges expired volumes and periodically records the elapsed time of the others.
    pub(super) fn plan(&mut self, world: &World<'_>) -> Vec<Command> {
        let state = world.state;
        self.timers.retain(|id, _| state.index.trashed.contains(id));
        let stay = |&id| Some((id, state.volumes.get(&id)?.trashed?));
        let stays = state.index.trashed.iter().filter_map(stay);
        // A template waits for the clones that are in the trash with it.
        let must_wait = |command: &Command| match *command {
            Command::PurgeVolume { id, .. } => {
                state.is_chained_template(id)
                    && !state.clone_names(|parent| parent.volume == id).is_empty()
            }
            _ => false,
        };
        let due = stays.filter_map(|(id, stay)| self.age(id, &stay, world.now));
        due.filter(|command| !must_wait(command)).collect()
    }

    fn age(&mut self, id: VolumeId, stay: &Trashed, now: Millis) -> Option<Command> {
        let deletion = stay.deletion;
        let fresh = Timer { deletion, since: now, before_ms: stay.waited_ms };
        let timer = self.timers.entry(id).or_insert(fresh);
        if timer.deletion != deletion {
            *timer = fresh;
        }
        let waited_ms = timer.before_ms.saturating_add(now.saturating_sub(timer.since));
        if waited_ms >= stay.keep_ms() {
            return Some(Command::PurgeVolume { id, deletion: Some(deletion) });
        }
        let unrecorded = waited_ms.saturating_sub(stay.waited_ms);
        (unrecorded >= TRASH_RECORD_MS).then_some(Command::AgeTrash { id, deletion, waited_ms })
    }
}
