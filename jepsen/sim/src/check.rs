//! Invariant checks that run during the simulation and after recovery.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_chunkserver::{Clock as _, replica::Replica};
use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent, SNAPSHOT_AREA},
    ids::{Epoch, Position, RunId, SegmentId, Sequence, ServerId, Token},
};

use crate::{
    content::SEGMENT_BYTES,
    queue::SECOND,
    world::{Event, World},
};

/// The server, run id and incarnation that served each epoch of each segment.
pub(crate) type Served = BTreeMap<(SegmentId, Epoch), ((ServerId, RunId), u64)>;

impl World {
    /// INV-EPOCH: an epoch is served by one run of one server.
    pub(crate) fn check_epochs(&mut self, id: ServerId) {
        let server = &self.servers[&id];
        let who = (id, server.run());
        let mut both = None;
        let life = server.life();
        for replica in server.shard_ref().into_iter().flat_map(|shard| shard.copies()) {
            let Some(epoch) = replica.serves() else { continue };
            let known = self.served.entry((replica.segment(), epoch)).or_insert((who, life));
            if *known != (who, life) {
                both = Some(format!(
                    "INV-EPOCH: {} {epoch} is served by {who:?} and by {:?}",
                    replica.segment(),
                    known.0
                ));
            }
        }
        if let Some(both) = both {
            self.fail(both);
        }
    }

    /// INV-EPOCH: at most one replica of a segment answers reads.
    pub(crate) fn check_readers(&mut self) {
        let mut readers: BTreeMap<SegmentId, ServerId> = BTreeMap::new();
        let mut both = None;
        for (&id, server) in &self.servers {
            let now = server.clock().now();
            let paused = server.paused_until(self.queue.now()).is_some();
            for replica in server.shard_ref().into_iter().flat_map(|shard| shard.copies()) {
                if paused || !replica.answers_reads(now) {
                    continue;
                }
                if let Some(other) = readers.insert(replica.segment(), id) {
                    both = Some(format!("INV-EPOCH: {id} and {other} both answer reads"));
                }
            }
        }
        if let Some(both) = both {
            self.fail(both);
        }
    }

    pub(crate) fn copies(&self) -> impl Iterator<Item = (ServerId, &Replica<Payload>)> {
        self.servers.iter().flat_map(|(&id, server)| {
            server
                .shard_ref()
                .into_iter()
                .flat_map(move |s| s.copies().map(move |replica| (id, replica)))
        })
    }

    /// INV-LOG: logs agree up to the lower commit point. INV-FENCE: tokens never fall along a log.
    pub(crate) fn check_logs(&mut self) {
        self.queue.put(SECOND, Event::CheckLogs);
        let mut wrong = None;
        let mut logs: BTreeMap<SegmentId, BTreeMap<Sequence, (Position, ServerId)>> =
            BTreeMap::new();
        for (id, copy) in self.copies().filter(|(_, copy)| !self.is_abandoned(copy.id())) {
            let commit = copy.commit_point();
            let mut token = Token(0);
            let log = logs.entry(copy.segment()).or_default();
            for entry in copy.entries() {
                if entry.token < token {
                    wrong = Some(format!("INV-FENCE: the token decreases at {id}: {entry:?}"));
                }
                token = entry.token;
                let at = entry.position;
                if at.sequence > commit {
                    continue;
                }
                let (other, whose) = *log.entry(at.sequence).or_insert((at, id));
                if other != at {
                    wrong = Some(format!("INV-LOG: {id} has {at}, {whose} has {other}"));
                }
            }
        }
        if let Some(wrong) = wrong {
            self.fail(wrong);
        }
    }

    /// INV-LOG: all members of a segment hold identical data.
    pub(crate) fn check_replicas(&mut self) {
        for record in self.meta.records() {
            let members = self.copies().filter(|(_, copy)| {
                record.members.iter().any(|member| member.replica == copy.id())
            });
            let maps: BTreeSet<_> =
                members.map(|(_, copy)| (copy.coded().clone(), copy.inherited().clone())).collect();
            if maps.len() > 1 {
                self.fail(format!(
                    "INV-LOG: the coded or inherited maps of {} differ: {maps:?}",
                    record.segment
                ));
            }
            let mut first: Option<(ServerId, Vec<Payload>)> = None;
            for member in &record.members {
                let found = self.content_at(member.server, member.replica);
                let content = match found {
                    Ok(content) => content,
                    Err(error) => {
                        let server = member.server;
                        let segment = record.segment;
                        self.fail(format!("INV-ACK: {segment} at {server}: {error}"));
                        return;
                    }
                };
                let Some((other, there)) = &first else {
                    first = Some((member.server, content));
                    continue;
                };
                let differs = content.iter().zip(there).position(|(a, b)| a.data != b.data);
                if let Some(chunk) = differs {
                    let server = member.server;
                    let segment = record.segment;
                    let what = format!("chunk {chunk} of {segment} differs: {server}, {other}");
                    self.fail(format!("INV-LOG: {what}"));
                    return;
                }
            }
        }
    }

    fn content_at(
        &mut self,
        server: ServerId,
        replica: tidewater_proto::ids::ReplicaId,
    ) -> Result<Vec<Payload>, String> {
        let shard = self.servers.get_mut(&server).and_then(|s| s.shard());
        let shard = shard.ok_or("the server is down")?;
        let mut chunks = Vec::new();
        // Versions and packs take the lowest free chunks of their ranges, and the index has a fixed place.
        let blocks = [53_248, 53_280, 53_281].into_iter().filter(|_| self.snapshots.enabled);
        let area = SNAPSHOT_AREA
            .take(if self.snapshots.enabled { 16 } else { self.cloned.enabled.into() })
            .chain(blocks)
            .map(u64::from);
        for chunk in (0..SEGMENT_BYTES / CHUNK_BYTES).chain(area) {
            let extent = Extent::stored(chunk * CHUNK_BYTES, CHUNK_BYTES);
            let extent = extent.map_err(|error| error.to_string())?;
            let payload = shard.content(replica, extent).map_err(|error| error.to_string())?;
            payload.verify(extent).map_err(|_| "checksum mismatch")?;
            chunks.push(payload);
        }
        Ok(chunks)
    }
}
