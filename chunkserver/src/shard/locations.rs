//! Answers the `Locate` requests of clients that read a local replica directly. See docs/internals/direct-reads.md.
//!
//! The replica sees such a request as a query of extents. Its answer proves that it is the primary, under a lease from
//! its members, and that the client's token is current.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    ids::{ReplicaId, SegmentId},
    inherited::BlockSet,
    locations::{CHUNKS_MAX, LEASE, READS_MAX},
    peer::{Action, Refusal, Reply, Request},
    rpc,
    snapshot::LIVE,
};

use super::{Client, Shard, stats::usage::Kind};
use crate::{sharing::Applicant, store::Device};

/// Limit on the devices listed in a request. The list may describe another server, so the local device count cannot be the limit.
const KNOWN_DEVICES_MAX: usize = 1_024;

/// A request that waits for its replica's answer.
pub(super) struct Locating {
    segment: SegmentId,
    applicant: Applicant,
    source: rpc::LeaseSource,
    asked: rpc::LocateRequest,
}

impl Shard {
    /// Counts the reported reads, and checks the rest of the request.
    pub(super) fn begin_locating(
        &mut self,
        client: &Client,
        request: &Request<Payload>,
        asked: &rpc::LocateRequest,
    ) -> Result<Locating, Refusal> {
        let devices = self.store.contents.devices();
        let chunks = self.local.segment_bytes / CHUNK_BYTES;
        let is_valid = asked.reads.len() <= READS_MAX
            && asked.known.len() <= KNOWN_DEVICES_MAX
            && asked.chunks.len() <= CHUNKS_MAX
            && asked.chunks.iter().all(|&chunk| u64::from(chunk) < chunks);
        if !is_valid {
            return Err(Refusal::Invalid);
        }
        let has_device = devices.iter().any(Device::allows_direct_reads);
        self.count_direct_reads(client, request.segment, &asked.reads);
        if !has_device {
            return Err(Refusal::Invalid);
        }
        let charged = client.origin.charged_volume(request.segment, Kind::Read);
        Ok(Locating {
            segment: request.segment,
            applicant: self.sharing.applicant(charged, request.op.session, asked.accepts_share),
            source: rpc::LeaseSource {
                run: self.local.run.0,
                epoch: request.epoch.0,
                token: request.token.0,
            },
            asked: rpc::LocateRequest {
                snapshot: asked.snapshot,
                chunks: asked.chunks.clone(),
                known: asked.known.clone(),
                ..rpc::LocateRequest::default()
            },
        })
    }

    fn count_direct_reads(
        &mut self,
        client: &Client,
        segment: SegmentId,
        reads: &[rpc::DirectRead],
    ) {
        let Some(&replica) = self.replicas.by_segment.get(&segment) else { return };
        let now = self.local.now();
        let charged = client.origin.charged_volume(segment, Kind::Read);
        for read in reads {
            let Ok(extent) = Extent::unpack(read.offset, read.bytes) else { continue };
            if extent.chunks().len() > 1 || !extent.is_stored(self.local.segment_bytes) {
                continue;
            }
            // Cap the reported latency, because other volumes share the device's statistics. A valid read never
            // outlasts its lease.
            let took = Duration::from_micros(read.micros.into()).min(LEASE);
            self.local.counters.direct_reads.fetch_add(1, Relaxed);
            self.count_answered(client.account(), segment, Kind::Read, extent.len(), now, took);
            self.with_tiering(|t, cx| t.requested(cx, segment, &Action::Read { extent }));
            self.with_sharing(|s, cx| s.read_directly(cx, charged, replica, extent, took));
            self.store.reads.note_client_read(self.store.journal.last_ticket());
        }
    }

    /// Builds the reply. It must run outside any step of the replica, so that the store has all committed entries.
    pub(super) fn finish_locating(&mut self, locating: &Locating) -> Reply {
        let Locating { segment, applicant, source, asked } = locating;
        let Some(&replica) = self.replicas.by_segment.get(segment) else {
            return Reply::Refused(Refusal::NotPrimary);
        };
        let lease = |device: &Device| {
            let known = asked.known.iter().find(|known| known.device == u32::from(device.id));
            device.lease(*applicant, known.map(|known| known.releases))
        };
        // INV-LOCATION: the leases begin before any row is read.
        let devices: Vec<_> = self.store.contents.devices().iter().filter_map(lease).collect();
        let wanted = asked.chunks.iter().filter(|_| !devices.is_empty());
        let mut chunks: Vec<_> =
            wanted.filter_map(|&chunk| self.locate(replica, asked.snapshot, chunk)).collect();
        chunks.retain(|chunk| devices.iter().any(|lease| lease.device == chunk.device));
        Reply::Located(Box::new(rpc::LocateReply { source: Some(*source), devices, chunks }))
    }

    fn locate(&mut self, id: ReplicaId, snapshot: u64, chunk: u32) -> Option<rpc::ChunkLocation> {
        let (stored, mut blocks) =
            self.with_snapshots(|snapshots, cx| snapshots.stored_blocks(cx, id, snapshot, chunk))?;
        let replica = &self.replicas[id];
        if replica.coded().base_of(stored).is_some() {
            return None;
        }
        // With durability `flush`, an uncommitted write may already have been acknowledged.
        for changed in replica.uncommitted().filter_map(|entry| entry.change.extent()) {
            blocks = blocks - BlockSet::within(stored, changed.blocks());
        }
        let location = self.store.contents.locate(&mut self.store.reads, id, stored, blocks)?;
        let device = self.store.contents.store.device(location.device as u16)?;
        let is_protected = snapshot == LIVE || device.pin(location.slot, id);
        is_protected.then_some(rpc::ChunkLocation { chunk, ..location })
    }
}
