//! For each segment, a process of the writer that writes and reads one block in turn, and measures how long that stalls.

use tidewater_client::split::Part;
use tidewater_proto::{
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BYTES, Extent},
    peer::{Action as Ask, Reply},
};

use super::WRITER;
use crate::{
    client::PartDone,
    content::SEGMENT_BYTES,
    queue::{MS, Micros},
    world::{Event, World},
};

/// The process number of the canaries' requests.
pub(crate) const CANARY: usize = usize::MAX - 2;
/// The pause after a read or a failure. A measured stall includes it.
const PAUSE: Micros = 250 * MS;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Canary {
    /// When a write and the read after it last succeeded, or else when the measurement began.
    pub(super) served_at: Micros,
    /// For how long since then the recovering set has been filling a learner.
    pub(super) copying: Micros,
    /// When the latest write began.
    began_at: Micros,
    /// When the last write began that succeeded, together with its read.
    pub(super) served_from: Micros,
    /// Whether a request is in flight.
    pub(super) is_waiting: bool,
}

/// A block in the middle of a chunk, away from the registers.
fn part(segment: u32) -> Part {
    let extent = Extent::new(CHUNK_BYTES / 2, BLOCK_BYTES, SEGMENT_BYTES).expect("a block");
    Part { segment, extent, at: 0 }
}

impl World {
    pub(crate) fn canary_writes(&mut self, segment: u32) {
        if !self.working {
            return;
        }
        let part = part(segment);
        let data = Payload::new(part.extent, vec![1; BLOCK_BYTES as usize].into());
        if !self.start_run(WRITER, CANARY, part, Ask::Write { extent: part.extent, data }) {
            self.queue.put(PAUSE, Event::Canary(segment));
        } else if let Some(canary) = self.lasting.canaries.get_mut(segment as usize) {
            canary.began_at = self.queue.now();
            canary.is_waiting = true;
        }
    }

    /// Measures the stalls from now on.
    pub(super) fn restart_measurement(&mut self) {
        self.lasting.longest_stall = 0;
        for canary in &mut self.lasting.canaries {
            canary.served_at = self.queue.now();
            canary.copying = 0;
        }
    }

    pub(crate) fn canary_done(&mut self, part: Part, done: PartDone) {
        let now = self.queue.now();
        let Some(canary) = self.lasting.canaries.get_mut(part.segment as usize) else { return };
        match done {
            PartDone::Reply(Reply::Done(_)) => {
                if self.start_run(WRITER, CANARY, part, Ask::Read { extent: part.extent }) {
                    return;
                }
            }
            PartDone::Reply(Reply::Data(_)) => {
                let stall = now - canary.served_at;
                *canary =
                    Canary { served_at: now, served_from: canary.began_at, ..Canary::default() };
                if self.lasting.is_faulty {
                    self.lasting.longest_stall = self.lasting.longest_stall.max(stall);
                }
            }
            PartDone::Reply(_) | PartDone::Hole | PartDone::Failed(..) => {}
        }
        self.lasting.canaries[part.segment as usize].is_waiting = false;
        self.queue.put(PAUSE, Event::Canary(part.segment));
    }
}
