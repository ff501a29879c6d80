//! Runs the volume as a clone, whose clients overwrite and discard inherited data while primaries are killed.
//!
//! The parent is not stored on the servers. Its contents are a fixed value in every register, which the history
//! records as the initial state, so the usual checkers notice an inherited value that is lost or returns.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_client::Outcome;
use tidewater_jepsen::history::{Op, RegisterValue, UNWRITTEN, Value};
use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    ids::{ServerId, VolumeId},
    inherited::copy_blocks,
    peer::{Action as Ask, Reply},
    snapshot::Origin,
};

use crate::{
    client::{PartDone, Run},
    content::SEGMENT_BYTES,
    history::Operation,
    queue::MS,
    world::{Event, World},
};

/// The origin that the servers find in their segment records.
pub(crate) const ORIGIN: Origin = Origin::Clone { volume: VolumeId(2), snapshot: 2 };

#[derive(Default)]
pub(crate) struct Cloned {
    pub(crate) enabled: bool,
    /// The probability, in thousandths, that a write is enlarged to half or all of its window of registers.
    widening: u64,
    /// The value that each test register has in the parent snapshot, which the clone reads until it is overwritten.
    parent: Vec<RegisterValue>,
    /// The changes that wait for a copy-up, by client, process and position in their operation.
    deferred: BTreeMap<(u32, usize, u64), Ask<Payload>>,
    /// Segment and number of the chunks that a client has tried to copy up or replace.
    touched: BTreeSet<(u32, u32)>,
    replacements: u64,
}

fn chunk_extent(chunk: u32) -> Extent {
    Extent::new(u64::from(chunk) * CHUNK_BYTES, CHUNK_BYTES, SEGMENT_BYTES).expect("a chunk")
}

impl World {
    /// Makes the volume a clone. Call it before the run starts.
    pub fn start_as_clone(&mut self) {
        let registers = 0..self.settings.layout.registers();
        let parent: Vec<_> = registers.map(|_| self.history.value()).collect();
        self.history.begin(self.queue.now(), &parent, &[]);
        let widening = self.random.pick(&[100, 100, 800]).unwrap_or_default();
        self.cloned = Cloned { enabled: true, widening, parent, ..Cloned::default() };
    }

    /// Number of requests that overwrote or discarded whole chunks, at least one of them still untouched.
    pub fn clone_replacements(&self) -> u64 {
        self.cloned.replacements
    }

    /// Number of chunks of which the replicas inherit only some blocks.
    pub fn partly_inherited_chunks(&self) -> usize {
        self.copies().map(|(_, replica)| replica.inherited().partial_chunks()).sum()
    }

    /// Widens some writes to half or all of their window of registers. In most windows, that covers all registers of a chunk.
    pub(crate) fn widen(&mut self, mut operation: Operation) -> Operation {
        if operation.op == Op::Write && self.random.chance(self.cloned.widening) {
            let window = self.settings.layout.window();
            let span = if self.random.chance(400) { window } else { window / 2 };
            operation.register = operation.register / span * span;
            operation.span = span;
            if self.settings.alone && self.random.chance(500) {
                operation.op = Op::Discard;
                operation.value = Value::One(UNWRITTEN);
            }
        }
        operation
    }

    /// The range of the chunks that hold exactly these registers, if there are such chunks.
    pub(crate) fn whole_chunks(&self, register: u64, span: u64) -> Option<(u64, u64)> {
        let layout = self.settings.layout;
        let chunk_of = |register| layout.offset(register) / CHUNK_BYTES;
        let chunks = chunk_of(register)..chunk_of(register + span - 1) + 1;
        let there = (0..layout.registers()).filter(|&other| chunks.contains(&chunk_of(other)));
        let range = (chunks.start * CHUNK_BYTES, (chunks.end - chunks.start) * CHUNK_BYTES);
        there.eq(register..register + span).then_some(range)
    }

    fn parent_data(&self, segment: u32, extent: Extent) -> Payload {
        let layout = self.settings.layout;
        let start = u64::from(segment) * SEGMENT_BYTES + extent.offset();
        let mut data = vec![0; extent.len() as usize];
        for (register, &value) in (0..).zip(&self.cloned.parent) {
            let at = layout.offset(register).checked_sub(start).filter(|at| *at < extent.len());
            if let Some(at) = at {
                let filled = layout.fill(register, 1, value);
                data[at as usize..][..filled.len()].copy_from_slice(&filled);
            }
        }
        Payload::new(extent, data.into())
    }

    /// Often kills the server that is about to replace an inherited chunk, at a random point of its work.
    pub(crate) fn aim_at_replacement(
        &mut self,
        server: ServerId,
        segment: u32,
        ask: &Ask<Payload>,
    ) {
        let (Ask::Write { extent, .. } | Ask::Zero { extent, .. } | Ask::CopyUp { extent, .. }) =
            ask
        else {
            return;
        };
        if extent.len() != extent.chunks().len() as u64 * CHUNK_BYTES {
            return;
        }
        let before = self.cloned.touched.len();
        self.cloned.touched.extend(extent.chunks().map(|chunk| (segment, chunk)));
        if self.cloned.touched.len() > before && !matches!(ask, Ask::CopyUp { .. }) {
            self.cloned.replacements += 1;
            if self.injecting && self.random.chance(500) {
                let after = self.random.within(0..8 * MS);
                self.queue.put(after, Event::Kill(server));
            }
        }
    }

    /// Handles a reply as the client library does for a clone. Returns the result, or `None` if another request must follow.
    pub(crate) fn follow_inheritance(
        &mut self,
        client: u32,
        ended: Run,
        done: PartDone,
    ) -> Option<PartDone> {
        let Run { process, part, ask, began } = ended;
        let key = (client, process, part.at);
        let copy_up = |world: &Self, chunk| {
            let extent = chunk_extent(chunk);
            Ask::CopyUp { extent, data: world.parent_data(part.segment, extent) }
        };
        let copy_up_block = |world: &Self, block: u32| {
            let extent = Extent::of_blocks(block..block + 1);
            Ask::CopyUp { extent, data: world.parent_data(part.segment, extent) }
        };
        let next = match (ask, done) {
            (_, PartDone::Reply(Reply::PartlyInherited(partial))) => {
                let (inherited, own) = *partial;
                let parent = self.parent_data(part.segment, part.extent);
                let mut data = own.data.to_vec();
                copy_blocks(part.extent, inherited, &parent.data, &mut data);
                return Some(PartDone::Reply(Reply::Data(Payload::new(part.extent, data.into()))));
            }
            (change, PartDone::Reply(Reply::InheritedEdges)) => {
                self.cloned.deferred.insert(key, change);
                copy_up_block(
                    self,
                    part.extent.edge_blocks().next().unwrap_or(part.extent.blocks().start),
                )
            }
            (Ask::CopyUp { extent, .. }, PartDone::Reply(Reply::Done(_)))
                if extent.len() < CHUNK_BYTES =>
            {
                match part.extent.edge_blocks().find(|&block| block > extent.blocks().start) {
                    Some(block) => copy_up_block(self, block),
                    None => self.cloned.deferred.remove(&key)?,
                }
            }
            (Ask::Read { .. }, PartDone::Hole)
            | (Ask::Read { .. } | Ask::ReadSnapshot { .. }, PartDone::Reply(Reply::Inherited)) => {
                let data = self.parent_data(part.segment, part.extent);
                return Some(PartDone::Reply(Reply::Data(data)));
            }
            (change, PartDone::Reply(Reply::Inherited)) => {
                self.cloned.deferred.insert(key, change);
                copy_up(self, part.extent.chunks().start)
            }
            (Ask::CopyUp { extent, .. }, PartDone::Reply(Reply::Done(_))) => {
                match extent.chunks().end {
                    next if part.extent.chunks().contains(&next) => copy_up(self, next),
                    _ => self.cloned.deferred.remove(&key)?,
                }
            }
            (_, done) => return Some(done),
        };
        let started = self.submit(client, Run { process, part, ask: next, began });
        (!started).then_some(PartDone::Failed(tidewater_client::Kind::Busy, Outcome::Unknown))
    }
}
