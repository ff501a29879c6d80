//! Checks the availability and redundancy of segments. Segments are found through the indexes, so the cost follows
//! the number of problems and not the size of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    geometry::{CHUNK_BYTES, SNAPSHOT_AREA},
    ids::{Revision, SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    units::counted,
};

use super::repair::RepairCheck;
use crate::{
    diagnosis::{Finding, Findings, Observations},
    schedule::placement::Candidate,
    state::{ClusterState, size::Sizes},
};

/// The segments that can have findings, unsorted and with duplicates.
pub(crate) fn possibly_unhealthy(
    state: &ClusterState,
    down: &BTreeSet<ServerId>,
) -> Vec<SegmentId> {
    let index = &state.index;
    let mut segments: Vec<_> =
        index.unsettled.iter().chain(&index.erasure.unsettled).copied().collect();
    for &server in down {
        segments.extend(index.on_server(server));
        segments.extend(index.erasure.on_server(server, SegmentId::default()));
    }
    segments
}

/// The name of a volume outside the trash.
fn name_of(state: &ClusterState, volume: VolumeId) -> Option<&str> {
    state.volumes.get(&volume).filter(|row| row.trashed.is_none()).map(|row| row.name.as_str())
}

/// Checks segments in batches, between which the state may change.
pub(crate) struct SegmentCheck {
    down: BTreeSet<ServerId>,
    /// A record with a later revision has only just changed, so its primary may still be activating.
    recent_after: Revision,
    repair: RepairCheck,
}

impl SegmentCheck {
    /// `spares` are the servers that are up and not cordoned.
    pub(crate) fn new(
        down: BTreeSet<ServerId>,
        recent_after: Revision,
        spares: Vec<Candidate>,
        prefers_redundancy: bool,
    ) -> Self {
        let repair = RepairCheck::new(down.clone(), spares, prefers_redundancy);
        Self { down, recent_after, repair }
    }

    pub(crate) fn check(
        &mut self,
        findings: &mut Findings,
        state: &ClusterState,
        batch: &[SegmentId],
        sizes: Sizes<'_>,
    ) {
        for record in batch.iter().filter_map(|&segment| state.segment(segment)) {
            let name = name_of(state, record.segment.volume);
            let is_recent = record.revision > self.recent_after;
            check_changed_segment(findings, record, name, &self.down, is_recent);
            self.repair.check(state, record, sizes);
        }
    }

    pub(crate) fn finish(self, findings: &mut Findings) {
        self.repair.finish(findings);
    }
}

/// Checks a segment of the volume called `name`, which is `None` if the volume is in the trash.
///
/// If the record `is_recent`, a live primary's first attempt to activate is not reported, because every placement,
/// handover and promotion leaves the segment inactive for a moment.
pub(crate) fn check_changed_segment(
    findings: &mut Findings,
    record: &SegmentRecord,
    name: Option<&str>,
    down: &BTreeSet<ServerId>,
    is_recent: bool,
) {
    let SegmentId { volume, index } = record.segment;
    let mut add = |finding, message: &dyn Fn() -> String| {
        findings.add(finding, &[volume], || match name {
            Some(name) => (format!("{name}#{index}"), message()),
            // The name of a trashed volume may have been reused.
            None => {
                (format!("{volume}#{index}"), format!("{}; its volume is in the trash", message()))
            }
        });
    };
    let is_activating = is_recent
        && record.epoch.0 <= record.active.map_or(0, |(epoch, _)| epoch.0).saturating_add(1)
        && !down.contains(&record.primary_member().server);
    let primary = record.primary_member().server;
    // Several causes can hold at once. The most specific comes first, because its advice can prevent data loss.
    if record.is_forced() && down.contains(&primary) && !record.former.is_empty() {
        add(Finding::SegmentInactive, &|| {
            format!(
                "the segment was forced onto {primary}, which is down; starting {primary} deletes the other \
                 replicas, unless `tidewater segment force --keep` first chooses one of them"
            )
        });
    } else if record.is_provisional() && down.contains(&primary) {
        add(Finding::SegmentInactive, &|| {
            let intact =
                record.former.iter().filter(|m| record.recovery.returnable.contains(&m.replica));
            let intact: Vec<_> = intact.map(|former| former.server.to_string()).collect();
            format!(
                "{primary} went down while the set was recovering from it, but every acknowledged write is also \
                 on {}; I/O resumes when {primary} is back, or when such a replica and a second server are up",
                intact.join(" and ")
            )
        });
    } else if let Some(server) = record.awaited(|server| down.contains(&server)) {
        add(Finding::SegmentInactive, &|| {
            format!("{server} is down and holds a required replica; I/O is blocked")
        });
    } else if !record.is_served() && !is_activating {
        let epoch = record.epoch.0;
        add(Finding::SegmentInactive, &|| {
            format!("no primary has activated epoch {epoch}; I/O is blocked")
        });
    } else if record.is_recovering() {
        add(Finding::SegmentInactive, &|| {
            format!("only {primary} has a usable replica; I/O waits until another server has one")
        });
    }
    for former in &record.former {
        if record.recovery.absent(former.replica).is_some_and(|absent| absent.diverged) {
            add(Finding::ReplicaDiverged, &|| {
                format!(
                    "{} has committed writes that the replica set lost when it recovered from another member; \
                     choose a side with `tidewater segment force`",
                    former.server
                )
            });
        }
    }
    let members = record.members.len();
    let replicas = usize::from(record.replicas);
    if members < replicas {
        add(Finding::SegmentDegraded, &|| {
            let verb = if members == 1 { "is" } else { "are" };
            let absent: Vec<_> = record.former.iter().map(|one| one.server.to_string()).collect();
            let state = format!("only {members} of {replicas} replicas {verb} in service");
            if absent.is_empty() {
                state
            } else {
                format!("{state}, without {}", absent.join(" and "))
            }
        });
    }
    for base in record.coding.bases.iter().filter(|base| base.is_built()) {
        let fragments = base.fragments.iter();
        let intact = fragments.filter(|f| !f.damaged && !down.contains(&f.server)).count();
        let id = base.id;
        let width = base.scheme.width();
        let data = usize::from(base.scheme.data);
        if intact < width {
            let finding =
                if intact < data { Finding::BaseUnreadable } else { Finding::BaseDegraded };
            add(finding, &|| {
                format!(
                    "{intact} of {width} fragments of coded base {id} are intact; reads need {data}"
                )
            });
        }
    }
}

/// Reports a restore, which blocks `volumes`. Segments cannot be checked until it ends.
pub(crate) fn check_restore(
    findings: &mut Findings,
    reported: usize,
    servers: u32,
    volumes: &[VolumeId],
) {
    let message = format!(
        "{reported} of {} have reported their replicas; I/O is blocked",
        counted(servers, "chunkserver")
    );
    findings.add(Finding::ClusterRestoring, volumes, || ("cluster".to_owned(), message));
}

/// Adds one finding per segment with chunks that chunkservers can neither read nor repair.
pub(crate) fn check_unreadable(
    findings: &mut Findings,
    state: &ClusterState,
    observed: &Observations,
) {
    let mut segments = BTreeMap::<_, BTreeSet<_>>::new();
    for chunk in observed.server_reports(state).flat_map(|(_, health)| &health.unreadable) {
        let segment = SegmentId { volume: VolumeId(chunk.volume), index: chunk.index };
        segments.entry(segment).or_default().insert(chunk.chunk);
    }
    let segment_bytes = state.cluster().map_or(0, |cluster| cluster.segment_bytes);
    for (SegmentId { volume, index }, chunks) in segments {
        let Some((name, &first)) = name_of(state, volume).zip(chunks.first()) else { continue };
        let place = if SNAPSHOT_AREA.contains(&first) {
            "in a snapshot; delete the snapshots that cannot be read".to_owned()
        } else {
            let offset = u64::from(index) * segment_bytes + u64::from(first) * CHUNK_BYTES;
            format!("in the MiB at offset {offset}; overwrite or discard it, or restore a backup")
        };
        let count = chunks.len();
        let message = format!(
            "no replica has intact data for blocks of {}, the first {place}",
            counted(count, "chunk")
        );
        findings.add(Finding::DataUnreadable, &[volume], || (format!("{name}#{index}"), message));
    }
}
