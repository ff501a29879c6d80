//! Overwrites of whole chunks beside snapshots, which make the primaries preserve chunks with `Copy` entries.
//!
//! Each write has a new value. A snapshot must always return the same one: that of the last write acknowledged before
//! its cut, of a write during the cut, or of an earlier write with an unknown outcome (INV-SNAP).

use std::collections::BTreeMap;

use tidewater_proto::{
    entry::{Change, Payload},
    frame::Frame,
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    peer::{Action as Ask, FromPrimary, PeerMessage, Reply},
};

use crate::{
    client::PartDone,
    queue::{MS, Micros, SECOND},
    snapshot::{ABANDONED, block},
    world::{Event, World},
};

/// The process number under which clients run these requests.
pub(crate) const OVERWRITER: usize = usize::MAX - 3;
/// One chunk of each segment. They have no link of the chain, and their registers are only read.
const CHUNKS: [u64; 2] = [1, 7];
/// The offset, within a chunk, of the block that holds the value. The other blocks are zeroes, like unwritten registers.
const VALUE_OFFSET: u64 = CHUNK_BYTES / 2;

struct Write {
    chunk: u64,
    issued: Micros,
    acknowledged: Option<Micros>,
}

enum Request {
    /// The last of [`Overwrites::writes`].
    Write,
    Read {
        snapshot: u64,
        chunk: u64,
        cut: (Micros, Micros),
    },
}

#[derive(Default)]
pub(crate) struct Overwrites {
    pub(crate) enabled: bool,
    /// The value of a write is its index plus 1.
    writes: Vec<Write>,
    running: Option<(Micros, Request)>,
    /// The value first read, by snapshot and chunk.
    seen: BTreeMap<(u64, u64), u64>,
    copies: u64,
}

impl Overwrites {
    /// Whether the overwrites would erase a register at this offset of the volume.
    pub(crate) fn erases(&self, offset: u64) -> bool {
        self.enabled && CHUNKS.contains(&(offset / CHUNK_BYTES))
    }

    pub(crate) fn count_copy(&mut self, frame: &Frame) {
        if let Frame::Peer(wire) = frame
            && let PeerMessage::Primary(FromPrimary::Append { entry, .. }) = &wire.message
        {
            self.copies += u64::from(matches!(entry.change, Change::Copy { .. }));
        }
    }

    /// The values that a snapshot may hold, given the start and the end of its cut.
    fn allowed(&self, chunk: u64, (start, end): (Micros, Micros)) -> Vec<u64> {
        let mut settled = 0;
        let mut allowed = Vec::new();
        for (value, write) in (1..).zip(&self.writes).filter(|(_, write)| write.chunk == chunk) {
            if write.acknowledged.is_some_and(|at| at < start) {
                settled = value;
            } else if write.issued <= end {
                allowed.push(value);
            }
        }
        allowed.push(settled);
        allowed
    }
}

impl World {
    /// Adds snapshots, and overwrites of whole chunks, to the run. Call it before the run starts.
    pub fn overwrite_chunks(&mut self) {
        self.take_snapshots();
        self.overwrites.enabled = true;
        self.queue.put(2 * SECOND, Event::Overwrite);
    }

    /// The number of `Copy` entries that were sent, and of overwritten chunks that were verified in a snapshot.
    pub fn overwrites_covered(&self) -> (u64, usize) {
        (self.overwrites.copies, self.overwrites.seen.len())
    }

    pub(crate) fn overwrite_step(&mut self) {
        self.queue.put(300 * MS, Event::Overwrite);
        let now = self.queue.now();
        if self.overwrites.running.as_ref().is_some_and(|(since, _)| now < since + ABANDONED) {
            return;
        }
        let chunk = self.random.pick(&CHUNKS).expect("there are chunks");
        let one_block = (chunk * CHUNK_BYTES + VALUE_OFFSET, BLOCK_BYTES);
        let started = if self.random.chance(200) {
            self.overwrites.writes.push(Write { chunk, issued: now, acknowledged: None });
            self.overwrites.running = Some((now, Request::Write));
            let mut data = block(self.overwrites.writes.len() as u64);
            let mut range = one_block;
            // The remaining writes leave changes in the overlay, which a later copy must include.
            if self.random.chance(800) {
                data = [vec![0; VALUE_OFFSET as usize], data].concat();
                data.resize(CHUNK_BYTES as usize, 0);
                range = (chunk * CHUNK_BYTES, CHUNK_BYTES);
            }
            self.request_range(OVERWRITER, range, |extent| Ask::Write {
                extent,
                data: Payload::new(extent, data.into()),
            })
        } else if let Some((snapshot, cut)) = self.random.pick(&self.snapshots.finished_cuts()) {
            self.overwrites.running = Some((now, Request::Read { snapshot, chunk, cut }));
            self.request_range(OVERWRITER, one_block, |extent| Ask::ReadSnapshot {
                snapshot,
                extent,
            })
        } else {
            false
        };
        if !started {
            self.overwrites.running = None;
        }
    }

    pub(crate) fn overwrite_done(&mut self, done: PartDone) {
        let state = &mut self.overwrites;
        let Some((_, request)) = state.running.take() else { return };
        match (request, done) {
            (Request::Write, PartDone::Reply(Reply::Done(_))) => {
                let write = state.writes.last_mut().expect("the write is listed");
                write.acknowledged = Some(self.queue.now());
            }
            (Request::Read { snapshot, chunk, cut }, PartDone::Reply(Reply::Data(payload))) => {
                let value = u64::from_le_bytes(*payload.data.first_chunk().expect("a block"));
                let allowed = match state.seen.insert((snapshot, chunk), value) {
                    Some(before) => vec![before],
                    None => state.allowed(chunk, cut),
                };
                if payload.data != block(value) || !allowed.contains(&value) {
                    self.fail(format!(
                        "INV-SNAP: snapshot {snapshot}: chunk {chunk} holds {value}, which is none of {allowed:?}"
                    ));
                }
            }
            _ => {}
        }
    }
}
