//! Serves and creates erasure-coded chunks at a segment's primary. The fragments themselves are the business of
//! [`fragments`](super::fragments). See docs/internals/erasure.md.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `reads` | sends each read to the store or to the fragments |
//! | `thaws` | turns coded chunks back into replicated ones |
//! | `jobs` | drives the [coding job](crate::erasure) of each segment |
//! | `schedule` | when each job runs |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod jobs;
mod reads;
mod schedule;
mod thaws;

use std::collections::BTreeMap;

use tidewater_proto::{
    entry::{Change, Payload},
    geometry::Extent,
    ids::{BaseId, ReplicaId},
    peer::Refusal,
};

use super::{ReadJob, Shard, fragments::FragmentEvent};
use crate::replica::CodingEffect;
pub(super) use reads::Consumer;
pub(super) use thaws::Thaws;

/// A shard's state for the coded chunks of its replicas.
#[derive(Default)]
pub(super) struct Erasure {
    /// By ticket. Bounded by the open requests, the thaws and the base writer's window.
    fetches: BTreeMap<u64, (BaseId, Fetch)>,
    last_ticket: u64,
    pub(super) thaws: Thaws,
    jobs: jobs::Jobs,
}

/// The purpose of a fetch from the fragments.
#[allow(clippy::large_enum_variant)] // most fetches are reads
enum Fetch {
    Read(ReadJob),
    Thaw(ReplicaId, u32),
}

impl Shard {
    pub(super) fn do_coding_effect(&mut self, replica: ReplicaId, effect: CodingEffect) {
        match effect {
            CodingEffect::Read(id, extent) => {
                self.route_read(ReadJob::new(replica, extent, super::Purpose::Client(id)));
            }
            CodingEffect::Extents(id, extent) => self.answer_extents(replica, id, extent),
            CodingEffect::Thaw(chunk) => {
                self.erasure.thaws.want(replica, chunk);
                self.local.wake();
            }
        }
    }

    /// Must see every entry that a replica applies.
    pub(super) fn track_coding<P>(&mut self, replica: ReplicaId, change: &Change<P>) {
        if let Change::Code { extent, .. } = change {
            self.mark_overtaken(replica, *extent);
        }
        self.erasure.jobs.schedule.committed(replica, &*self.local.clock);
    }

    /// Handles finished fetches and builds, and starts the work that is due.
    pub(super) fn advance_erasure(&mut self) {
        for event in self.take_fragment_events() {
            match event {
                FragmentEvent::Fetched { ticket, result } => self.fetch_ended(ticket, result),
                FragmentEvent::Built { segment, base, hashes } => {
                    self.base_written(segment, base, Some(hashes));
                }
                FragmentEvent::BuildFailed { segment, base } => {
                    self.base_written(segment, base, None);
                }
            }
        }
        self.advance_thaws();
        self.advance_jobs();
    }

    fn fetch_ended(&mut self, ticket: u64, result: Result<Payload, Refusal>) {
        let Some((base, fetch)) = self.erasure.fetches.remove(&ticket) else {
            debug_assert!(false, "fetch completion without a fetch");
            return;
        };
        let (replica, chunk) = match &fetch {
            Fetch::Read(read) => (read.replica, read.extent.chunks().start),
            Fetch::Thaw(replica, chunk) => (*replica, *chunk),
        };
        let result = match result {
            Err(_) if self.is_gone(replica, base, chunk) => Err(Refusal::Corrupt),
            result => result,
        };
        match fetch {
            Fetch::Read(read) => self.read_fetched(read, base, result),
            Fetch::Thaw(..) => self.thaw_fetched((replica, chunk), base, result),
        }
    }

    /// Whether waiting for the chunk is pointless. The record of the served epoch is newer than every `Code` entry's
    /// base, so a base that it lacks has been retired. Forced recovery can revive a reference to such a base.
    fn is_gone(&self, replica: ReplicaId, base: BaseId, chunk: u32) -> bool {
        let Some(owned) = self.replicas.owned.get(&replica) else { return false };
        self.replicas.records.get(&owned.replica.segment()).is_some_and(|record| {
            owned.replica.serves() == Some(record.epoch)
                && record.coding.base(base).is_none_or(|base| !base.chunks.contains(chunk))
        })
    }

    fn fetch(&mut self, replica: ReplicaId, base: BaseId, extent: Extent, purpose: Fetch) {
        let segment = self.replicas[replica].segment();
        self.erasure.last_ticket += 1;
        self.erasure.fetches.insert(self.erasure.last_ticket, (base, purpose));
        self.fetch_coded(self.erasure.last_ticket, segment, base, extent);
    }
}
