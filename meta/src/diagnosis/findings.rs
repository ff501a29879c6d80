#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Derives health findings from the replicated state. Segments are found through the indexes, so the cost follows
//! the number of problems and not the size of the cluster.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    geometry::{CHUNK_BYTES, SNAPSHOT_AREA},
    health::{Code, Findings},
    ids::{Revision, SegmentId, ServerId, VolumeId},
    record::SegmentRecord,
    rpc,
    units::counted,
};

use crate::{
    schedule::{
        placement::{Candidate, Needs, pick_one},
        repair::write_room,
    },
    state::{
        State,
        size::{self, Sizes},
    },
};

/// The segments that can have findings, unsorted and with duplicates.
pub(crate) fn suspects(state: &State, down: &BTreeSet<ServerId>) -> Vec<SegmentId> {
    let index = &state.index;
    let mut segments: Vec<_> =
        index.unsettled.iter().chain(&index.erasure.unsettled).copied().collect();
    for &server in down {
        segments.extend(index.on_server(server));
        segments.extend(index.erasure.on_server(server, SegmentId::default()));
    }
    segments
}

/// The volumes that have a replica on `server`.
pub(crate) fn volumes_on(state: &State, server: ServerId) -> Vec<VolumeId> {
    let from = |volume| {
        let mut segments = state.index.on_server_from(server, SegmentId { volume, index: 0 });
        segments.next().map(|segment| segment.volume)
    };
    std::iter::successors(from(VolumeId(0)), |last| from(VolumeId(last.0 + 1))).collect()
}

/// The name of a volume outside the trash.
fn name_of(state: &State, volume: VolumeId) -> Option<&str> {
    state.volumes.get(&volume).filter(|row| row.trashed.is_none()).map(|row| row.name.as_str())
}

/// Checks segments in batches, between which the state may change.
pub(crate) struct SegmentCheck {
    pub(crate) down: BTreeSet<ServerId>,
    /// Records after this revision have only just changed.
    aged: Revision,
    spares: Vec<Candidate>,
    /// The largest replica that a spare can take, by the servers of a replica set and whether to leave room for writes.
    room: BTreeMap<(Vec<ServerId>, bool), Option<u64>>,
    prefers_redundancy: bool,
    without_spare: usize,
    /// The servers that could take some of those segments' replicas if they had the space.
    without_room: BTreeSet<ServerId>,
    /// The replica sets for which `without_room` is complete.
    explained: BTreeSet<Vec<ServerId>>,
}

impl SegmentCheck {
    /// `spares` are the servers that are up and not cordoned.
    pub(crate) fn new(
        down: BTreeSet<ServerId>,
        aged: Revision,
        spares: Vec<Candidate>,
        prefers_redundancy: bool,
    ) -> Self {
        Self {
            down,
            aged,
            spares,
            room: BTreeMap::new(),
            prefers_redundancy,
            without_spare: 0,
            without_room: BTreeSet::new(),
            explained: BTreeSet::new(),
        }
    }

    pub(crate) fn check(
        &mut self,
        findings: &mut Findings,
        state: &State,
        batch: &[SegmentId],
        sizes: Sizes<'_>,
    ) {
        for record in batch.iter().filter_map(|&segment| state.segment(segment)) {
            let name = name_of(state, record.segment.volume);
            findings.check_changed_segment(record, name, &self.down, record.revision > self.aged);
            let is_short = record.members.len() + record.learners.len() < record.replicas.into()
                || self.awaits_recovery(record);
            if is_short && !self.has_spare(state, record, size::at_least(sizes, record)) {
                self.without_spare += 1;
                self.note_full_servers(state, record);
            }
        }
    }

    /// Records the servers that are in the right place for a segment that has no spare.
    fn note_full_servers(&mut self, state: &State, record: &SegmentRecord) {
        let holders: Vec<_> =
            record.members.iter().chain(&record.learners).map(|m| m.server).collect();
        if !self.explained.insert(holders.clone()) {
            return;
        }
        let rows = holders.iter().filter_map(|server| state.servers.get(server));
        let taken: Vec<_> = rows.map(|row| &row.topology).collect();
        let needs = Needs { bytes: 0, ..Needs::of(state) };
        let others = self.spares.iter().filter(|spare| !holders.contains(&spare.server));
        self.without_room.extend(
            others.filter_map(|spare| pick_one(std::slice::from_ref(spare), &taken, needs)),
        );
    }

    /// Whether a blocked set has a member from which it could recover, given a server for another replica.
    fn awaits_recovery(&self, record: &SegmentRecord) -> bool {
        let is_down = |server| self.down.contains(&server);
        record.awaited(is_down).is_some()
            && record.learners.is_empty()
            && record.members.iter().any(|m| !is_down(m.server) && record.is_current(m.replica))
    }

    fn has_spare(&mut self, state: &State, record: &SegmentRecord, bytes: u64) -> bool {
        let live = record.members.iter().filter(|m| !self.down.contains(&m.server)).count();
        let leaves_room = write_room::applies(record, live, self.prefers_redundancy);
        let holders = record.members.iter().chain(&record.learners).map(|member| member.server);
        let room =
            self.room.entry((holders.collect(), leaves_room)).or_insert_with_key(|(holders, _)| {
                let rows = holders.iter().filter_map(|server| state.servers.get(server));
                let (taken, needs): (Vec<_>, _) =
                    (rows.map(|row| &row.topology).collect(), Needs::of(state));
                let free = self.spares.iter().filter(|spare| {
                    !spare.low
                        && !holders.contains(&spare.server)
                        && pick_one(std::slice::from_ref(spare), &taken, needs).is_some()
                });
                let kept = |spare| if leaves_room { write_room::bytes(spare) } else { 0 };
                free.filter_map(|spare| spare.free_bytes.checked_sub(kept(spare))).max()
            });
        // A former member that is up rejoins with the data that it already has.
        let may_rejoin =
            |server| self.spares.iter().any(|spare| spare.server == server && !spare.low);
        room.is_some_and(|room| room >= bytes) || record.former.iter().any(|m| may_rejoin(m.server))
    }

    pub(crate) fn finish(self, findings: &mut Findings) {
        if let count @ 1.. = self.without_spare {
            let mut message = format!(
                "no server can take the missing replicas of {}; restart, uncordon or add a \
                 chunkserver, or free space",
                counted(count, "segment")
            );
            if let Some(first) = self.without_room.first() {
                let servers = match self.without_room.len() - 1 {
                    0 => format!("{first} is"),
                    more => format!("{first} and {} are", counted(more, "other server")),
                };
                message = format!("{servers} too full, so {message}");
            }
            findings.add("REPAIR_BLOCKED", &[], || ("cluster".to_owned(), message));
        }
    }
}

/// The volume that a subject names. A volume's own name may contain `#` and `@`, and a snapshot's name `#`.
fn volume_of(state: &State, subject: &str) -> Option<VolumeId> {
    let before = |separator| subject.rsplit_once(separator).map(|(name, _)| name);
    let mut names = [Some(subject), before('#'), before('@')].into_iter().flatten();
    names.find_map(|name| state.index.names.get(name)).copied()
}

/// Adds the findings that a background task has raised.
pub(crate) fn add_raised(
    findings: &mut Findings,
    state: &State,
    code: &str,
    found: &[(String, String)],
) {
    let names_volume = Code::named(code).is_none_or(|code| code.names_volume);
    for finding in found {
        let volume = names_volume.then(|| volume_of(state, &finding.0)).flatten();
        findings.add(code, volume.as_slice(), || finding.clone());
    }
}

/// Adds one finding per segment with chunks that chunkservers can neither read nor repair.
pub(crate) fn add_unreadable(
    findings: &mut Findings,
    state: &State,
    chunks: &[rpc::UnreadableChunk],
) {
    let mut segments = BTreeMap::<_, BTreeSet<_>>::new();
    for chunk in chunks {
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
        findings.add("DATA_UNREADABLE", &[volume], || (format!("{name}#{index}"), message));
    }
}

/// The message of `SCRUB_OVERDUE`.
pub(crate) fn late_scrub(scrub: &rpc::LateScrub) -> String {
    let percent = scrub.age_ms.saturating_mul(100) / scrub.interval_ms.max(1);
    let (left, rate) = (scrub.remaining_bytes >> 20, scrub.bytes_per_second >> 10);
    format!(
        "a scrub pass has used {percent} % of its interval, and has {left} MiB left at up to {rate} KiB/s; \
         raise scrub-bytes-per-second or scrub-interval"
    )
}

/// The subject and message of `FILE_SYSTEM_LOW`.
pub(crate) fn low_file_system(server: ServerId, low: &rpc::LowFileSystem) -> (String, String) {
    let message = format!(
        "the file system has {} MiB left, less than the device's unused capacity; free space, or the server exits \
         when it needs more",
        low.free_bytes >> 20
    );
    (format!("{server}/{}", low.device), message)
}

/// A subject and a message for each snapshot of `volume` that some of its segments lack.
pub(crate) fn incomplete_snapshots(state: &State, volume: VolumeId) -> Vec<(String, String)> {
    let tables = &state.snapshots;
    let done = tables.of(volume).filter(|(key, _)| !tables.cuts.contains(&key.id));
    let message = "some segments do not have the snapshot, so it cannot be used; delete it";
    let incomplete = done.filter(|(_, row)| !row.is_complete());
    incomplete.map(|(key, _)| (state.snapshot_label(key), message.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

    use super::*;
    use crate::{
        health::detector::Detector,
        schedule::fleet,
        state::{
            command::Command,
            snapshot::{Ranges, SnapshotKey, SnapshotRow},
        },
        testing::{World, record, segment, volume},
    };

    fn world(servers: u64, volumes: &[&str]) -> World {
        let mut world = World::new(servers);
        for name in volumes {
            world.run(Command::CreateVolume(volume(name, 3))).expect("created");
        }
        world
    }

    fn check(
        state: &State,
        down: &BTreeSet<ServerId>,
        ids: &[SegmentId],
    ) -> Vec<rpc::FindingGroup> {
        let mut spares = fleet::if_all_were_up(state, &Detector::new(1_000, 0));
        spares.retain(|spare| !down.contains(&spare.server));
        let (mut findings, mut check) = (
            Findings::default(),
            SegmentCheck::new(down.clone(), Revision(u64::MAX), spares, false),
        );
        check.check(&mut findings, state, ids, &|_| None);
        check.finish(&mut findings);
        findings.into_groups()
    }

    #[test]
    fn indexes_yield_the_findings_of_a_full_scan() {
        for seed in 0..100 {
            let (mut random, mut world) = (StdRng::seed_from_u64(seed), world(5, &["v"]));
            let all: Vec<_> = (0..30).map(segment).collect();
            for &segment in &all {
                let mut servers = [1, 2, 3, 4, 5];
                servers.shuffle(&mut random);
                let base = record(&servers[..random.random_range(2..=4)]);
                let active = base.active.filter(|_| random.random_bool(0.9));
                let record = SegmentRecord { segment, replicas: 3, floor: 2, active, ..base };
                world.state.put_segment(record);
            }
            let down = (1..=5).filter(|_| random.random_bool(0.3)).map(ServerId).collect();
            let indexed = Vec::from_iter(BTreeSet::from_iter(suspects(&world.state, &down)));
            let [found, scanned] = [&indexed, &all].map(|ids| check(&world.state, &down, ids));
            assert_eq!(found, scanned, "seed {seed}");
        }
    }

    #[test]
    fn repair_is_blocked_only_without_a_spare() {
        for (servers, is_blocked) in [(3, true), (4, false)] {
            let mut world = world(servers, &["v"]);
            world.state.put_segment(SegmentRecord { replicas: 3, ..record(&[1, 2]) });
            let groups = check(&world.state, &[ServerId(3)].into(), &[segment(0)]);
            assert_eq!(groups.iter().any(|group| group.code == "REPAIR_BLOCKED"), is_blocked);
            assert_eq!(volumes_on(&world.state, ServerId(2)), [VolumeId(1)]);
        }
    }

    #[test]
    fn a_stranded_set_names_a_missing_member_and_the_lack_of_a_spare() {
        for (servers, is_blocked) in [(3, true), (4, false)] {
            let mut world = world(servers, &["v"]);
            let record = record(&[1, 2, 3]);
            world.state.put_segment(SegmentRecord { epoch: record.epoch.next(), ..record });
            let groups = check(&world.state, &[ServerId(2), ServerId(3)].into(), &[segment(0)]);
            assert!(groups[0].findings[0].message.contains("s2 is down"), "{groups:?}");
            assert_eq!(groups.iter().any(|group| group.code == "REPAIR_BLOCKED"), is_blocked);
        }
    }

    #[test]
    fn subjects_count_toward_the_volume_that_they_name() {
        let world = world(0, &["a", "a#1", "b@c"]);
        for (code, subject, expected) in [
            ("JOB_STUCK", "a", Some(1)),
            ("JOB_STUCK", "a#2", Some(1)),
            ("JOB_STUCK", "a@x#1", Some(1)),
            ("JOB_STUCK", "a#1", Some(2)),
            ("JOB_STUCK", "b@c@daily", Some(3)),
            ("JOB_STUCK", "s1", None),
            ("PROGRAM_UNAVAILABLE", "a", None),
        ] {
            let mut findings = Findings::default();
            add_raised(&mut findings, &world.state, code, &[(subject.into(), String::new())]);
            let found = (1..=3).find(|&id| findings.severity_of(VolumeId(id)) != rpc::Severity::Ok);
            assert_eq!(found, expected, "{code} {subject}");
        }
    }

    #[test]
    fn snapshot_that_lacks_a_segment_is_incomplete() {
        let (mut world, volume) = (world(0, &["v"]), VolumeId(1));
        for (id, segments) in [(1, 2), (2, 1)] {
            let row = SnapshotRow {
                name: format!("s{id}"),
                size_bytes: 0,
                created_ms: 0,
                segments: Ranges::of(0..segments),
                expected: 2,
                scheduled: false,
                request: 0,
                temporary: false,
                owner: String::new(),
            };
            world.state.snapshots.rows.insert(SnapshotKey { volume, id }, row);
        }
        let found = incomplete_snapshots(&world.state, volume);
        assert_eq!(found.iter().map(|(subject, _)| subject).collect::<Vec<_>>(), ["v@s2"]);
    }
}
