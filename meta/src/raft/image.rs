//! Builds a metadata backup from chunkserver data directories, for use when all metadata is lost.
//!
//! The servers' reports replace replica sets, epochs and tokens during a restore, so the backup only needs to
//! list the cluster, servers and segments, and to advance the id counters. A segment with no complete replica
//! gets a placeholder replica, so that reads fail instead of returning zeros.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    path::{Path, PathBuf},
};

use openraft::{impls::leader_id_std::LeaderId, vote::RaftLeaderId as _};
use rocksdb::{WriteBatch, checkpoint::Checkpoint};
use tidewater_proto::{
    feature_level::SUPPORTED,
    ids::{
        Epoch, Position, ReplicaId, Revision, RunId, SegmentId, ServerId, SessionId, Token,
        VolumeId,
    },
    record::{Durability, Member, SegmentRecord, ServerAddress},
    snapshot::SnapshotSet,
};

use super::{
    LogId, SnapshotMeta, StoredMembership,
    restore::numbers_from,
    snapshot,
    store::{Store, StoreError},
};
use crate::state::{
    ClusterState,
    rows::{ClusterRow, Counters, LevelRow, ServerRow, Topology, VolumeRow},
    table::Single,
};

/// Minimum log index of the backup, far above any index that a cluster reaches, even after many restores.
const LAST_ENTRY: u64 = 1 << 50;
/// No meta node has this id.
const NODE: u64 = 0;
/// Default replication factor, limited by the number of servers. The original is unknown, and an extra
/// replica is harmless.
const REPLICAS_MIN: usize = 3;
const REPLICAS_MAX: usize = 5;

/// An error while writing the backup.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The output path or one of its temporary paths already exists.
    #[error("{} already exists", .0.display())]
    Exists(PathBuf),
    /// A file system operation failed.
    #[error("{}", .path.display())]
    Io {
        /// The path being written.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
    /// A database operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Cluster information recovered from chunkserver data directories.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Remains {
    /// The cluster id.
    pub cluster: String,
    /// Segment size in bytes.
    pub segment_bytes: u64,
    /// Time of this attempt, Unix milliseconds.
    pub now_ms: u64,
    /// Chunkservers, with the ids of their data directories.
    pub servers: BTreeMap<ServerId, String>,
    /// Highest session id recorded by any replica.
    pub session: SessionId,
    /// All replicas found.
    pub copies: Vec<CopyLeft>,
    /// The replication factor, if the operator supplied it.
    pub replicas: Option<u8>,
}

/// A replica found in a chunkserver's data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopyLeft {
    /// The server that stores the replica.
    pub server: ServerId,
    /// The replica id.
    pub replica: ReplicaId,
    /// The segment that the replica belongs to.
    pub segment: SegmentId,
    /// Highest epoch promised.
    pub epoch: Epoch,
    /// Fencing token promised with that epoch.
    pub token: Token,
    /// Position of the replica's last log entry.
    pub last: Position,
    /// Whether the replica contains every entry up to `last`.
    pub whole: bool,
}

/// A volume of the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VolumeLeft {
    /// The volume id.
    pub id: VolumeId,
    /// A name generated from the id.
    pub name: String,
    /// Size in bytes, up to the end of the last segment found.
    pub size_bytes: u64,
    /// The replication factor.
    pub replicas: u8,
    /// When writes are acknowledged.
    pub durability: Durability,
    /// Number of segments with a complete replica.
    pub segments: u32,
    /// Segments that have only incomplete replicas.
    pub lost: Vec<SegmentId>,
}

/// Writes a backup to `out` for use with [`restore`](super::restore::restore). Returns the recovered volumes.
///
/// # Errors
///
/// Returns an [`ImageError`] if `out` exists or cannot be written. Partial output can be removed.
pub fn write_image(out: &Path, remains: &Remains) -> Result<Vec<VolumeLeft>, ImageError> {
    // Strip any trailing slash.
    let out = &out.components().collect::<PathBuf>();
    let beside = |suffix: &str| {
        let mut name = out.as_os_str().to_owned();
        name.push(suffix);
        PathBuf::from(name)
    };
    // RocksDB uses the `.tmp` path for the checkpoint and would erase its contents.
    let partial = beside(".new");
    if let Some(exists) = [out, &partial, &beside(".tmp")].into_iter().find(|path| path.exists()) {
        return Err(ImageError::Exists(exists.clone()));
    }
    let (mut state, volumes) = table(remains);
    let failed = |path: &Path| {
        let path = path.to_owned();
        move |source| ImageError::Io { path, source }
    };
    let store = Store::open(&partial, NODE)?;
    let mut batch = WriteBatch::default();
    store.put_changes(&mut batch, state.drain_changes());
    store.write_synced(batch)?;
    let checkpoint = Checkpoint::new(store.db()).map_err(StoreError::from)?;
    checkpoint.create_checkpoint(out).map_err(StoreError::from)?;
    drop(checkpoint);
    drop(store);
    // Write the snapshot metadata last, because it marks the backup as complete.
    let leader = LeaderId::<u64, u64>::new(1, NODE).to_committed();
    let meta = SnapshotMeta {
        last_log_id: Some(LogId::new(leader, LAST_ENTRY.max(numbers_from(remains.now_ms)))),
        last_membership: StoredMembership::default(),
    };
    snapshot::write_meta(out, &meta).map_err(failed(out))?;
    fs::remove_dir_all(&partial).map_err(failed(&partial))?;
    Ok(volumes)
}

/// Builds the cluster state and the volume list from the recovered replicas.
fn table(remains: &Remains) -> (ClusterState, Vec<VolumeLeft>) {
    let mut state = ClusterState::default();
    let cluster = ClusterRow {
        uuid: remains.cluster.clone(),
        segment_bytes: remains.segment_bytes,
        created_ms: remains.now_ms,
    };
    state.header.cluster.insert(Single, cluster);
    // At a lower level the cluster would ignore the reports of snapshots and parents, and clones would read zeros.
    state.header.level.insert(Single, LevelRow { level: SUPPORTED, upgraded: true });
    state.header.level_guard.insert(Single, SUPPORTED);
    state.header.counters.insert(Single, counters(remains));
    for (&id, store) in &remains.servers {
        state.servers.insert(id, server(id, store));
    }
    let mut segments: BTreeMap<SegmentId, Vec<&CopyLeft>> = BTreeMap::new();
    for member in &remains.copies {
        segments.entry(member.segment).or_default().push(member);
    }
    let ids: BTreeSet<VolumeId> = segments.keys().map(|segment| segment.volume).collect();
    let mut volumes = Vec::new();
    for id in ids {
        let of = |index| SegmentId { volume: id, index };
        let segments: BTreeMap<_, _> =
            segments.range(of(0)..=of(u32::MAX)).map(|(&s, copies)| (s, &**copies)).collect();
        let (row, left) = volume(remains, id, &segments);
        for (&segment, copies) in &segments {
            state.put_segment(record(segment, &row, copies));
        }
        state.volumes.insert(id, row);
        volumes.push(left);
    }
    (state, volumes)
}

/// Sets each id counter to the highest id found, so that no id is reused.
fn counters(remains: &Remains) -> Counters {
    let highest = |id: fn(&CopyLeft) -> u64| remains.copies.iter().map(id).max().unwrap_or(0);
    Counters {
        migration: 0,
        server: remains.servers.keys().map(|server| server.0).max().unwrap_or(0),
        volume: highest(|member| member.segment.volume.0),
        replica: highest(|member| member.replica.0),
        session: remains.session.0,
        event: 0,
    }
}

/// A server row with a placeholder address, which registration replaces.
fn server(id: ServerId, store: &str) -> ServerRow {
    let nowhere = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
    ServerRow {
        id,
        store: store.to_owned(),
        run: RunId(0),
        topology: Topology::default(),
        address: ServerAddress { server: id, control: nowhere, shards: vec![nowhere] },
        devices: Vec::new(),
        cordoned: false,
        draining: false,
        slow: false,
    }
}

fn volume(
    remains: &Remains,
    id: VolumeId,
    segments: &BTreeMap<SegmentId, &[&CopyLeft]>,
) -> (VolumeRow, VolumeLeft) {
    let last = segments.keys().map(|segment| segment.index).max().unwrap_or(0);
    let likely = most_have(segments).max(REPLICAS_MIN.min(remains.servers.len()));
    let replicas = remains.replicas.map_or(likely, usize::from).clamp(1, REPLICAS_MAX) as u8;
    let tokens = segments.values().flat_map(|copies| copies.iter().map(|member| member.token));
    let row = VolumeRow {
        grown_by: Vec::new(),
        sizes: Vec::new(),
        tenure: 0,
        handover: None,
        id,
        name: format!("recovered-{id}"),
        size_bytes: (u64::from(last) + 1) * remains.segment_bytes,
        replicas,
        durability: Durability::Sync,
        token: tokens.max().unwrap_or_default(),
        created_ms: remains.now_ms,
        trashed: None,
        exclusive_last: true,
        ended: Vec::new(),
    };
    let lost: Vec<SegmentId> = segments
        .iter()
        .filter(|(_, copies)| !copies.iter().any(|member| member.whole))
        .map(|(&segment, _)| segment)
        .collect();
    let left = VolumeLeft {
        id,
        name: row.name.clone(),
        size_bytes: row.size_bytes,
        replicas,
        durability: row.durability,
        segments: (segments.len() - lost.len()) as u32,
        lost,
    };
    (row, left)
}

/// The most common replica count. Individual segments may differ if they were being moved.
fn most_have(segments: &BTreeMap<SegmentId, &[&CopyLeft]>) -> usize {
    let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
    for copies in segments.values() {
        *counts.entry(newest(copies).len()).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, segments)| *segments).map_or(0, |(copies, _)| copies)
}

/// Servers with a complete replica in the newest epoch, which most likely formed the replica set.
fn newest(copies: &[&CopyLeft]) -> BTreeSet<ServerId> {
    let epoch = copies.iter().map(|member| member.epoch).max();
    let of_it = copies.iter().filter(|member| member.whole && Some(member.epoch) == epoch);
    of_it.map(|member| member.server).collect()
}

/// Builds a record at epoch 0, older than any replica's. It is marked active, so that the restore treats a
/// segment without a complete replica as lost instead of unused.
fn record(segment: SegmentId, volume: &VolumeRow, copies: &[&CopyLeft]) -> SegmentRecord {
    let last = copies.iter().filter(|holder| holder.whole).map(|holder| holder.last).max();
    let mut members: Vec<Member> = Vec::new();
    for holder in copies.iter().filter(|holder| holder.whole && Some(holder.last) == last) {
        let taken = members.iter().any(|member| member.server == holder.server);
        if !taken && members.len() < usize::from(volume.replicas) {
            members.push(Member { replica: holder.replica, server: holder.server, fresh: false });
        }
    }
    if members.is_empty() {
        members.push(Member { replica: ReplicaId(0), server: copies[0].server, fresh: false });
    }
    SegmentRecord {
        segment,
        revision: Revision(LAST_ENTRY),
        epoch: Epoch(0),
        token: Token(0),
        primary: members[0].replica,
        primary_run: RunId(0),
        members,
        learners: Vec::new(),
        aside: Vec::new(),
        recovery: tidewater_proto::recovery::Recovery::default(),
        former: Vec::new(),
        retired: Vec::new(),
        floor: crate::state::apply::floor(volume.replicas),
        replicas: volume.replicas,
        durability: volume.durability,
        active: Some((Epoch(0), Token(0))),
        snapshots: SnapshotSet { is_origin_unknown: true, ..SnapshotSet::default() },
        coding: tidewater_proto::erasure::Coding::default(),
    }
}

#[cfg(test)]
mod tests {
    use tidewater_proto::record::CopyReport;

    use super::*;
    use crate::{
        MetaConfig,
        raft::restore::restore,
        state::{
            apply::restore::begin,
            command::{Command, ReportCopies},
        },
        testing::{World, register},
    };

    const SEGMENT_BYTES: u64 = 1 << 20;

    fn copy(server: u64, replica: u64, segment: (u64, u32), last: (u64, u64)) -> CopyLeft {
        CopyLeft {
            server: ServerId(server),
            replica: ReplicaId(replica),
            segment: SegmentId { volume: VolumeId(segment.0), index: segment.1 },
            epoch: Epoch(last.0),
            token: Token(4),
            last: Position {
                epoch: Epoch(last.0),
                sequence: tidewater_proto::ids::Sequence(last.1),
            },
            whole: true,
        }
    }

    fn remains(copies: Vec<CopyLeft>) -> Remains {
        Remains {
            cluster: "c".to_owned(),
            segment_bytes: SEGMENT_BYTES,
            now_ms: 1,
            servers: (1..=4).map(|id| (ServerId(id), format!("store-{id}"))).collect(),
            session: SessionId(70),
            copies,
            replicas: None,
        }
    }

    #[test]
    fn rebuilt_volumes_extend_to_their_last_segment_and_no_id_is_reused() {
        let copies = vec![
            copy(1, 5, (12, 0), (3, 9)),
            copy(2, 6, (12, 0), (3, 9)),
            copy(3, 91, (12, 7), (2, 1)),
            copy(1, 8, (3, 0), (1, 1)),
        ];
        let (state, volumes) = table(&remains(copies));
        let seen: Vec<_> = volumes
            .iter()
            .map(|v| (v.name.as_str(), v.size_bytes / SEGMENT_BYTES, v.segments))
            .collect();
        assert_eq!(seen, [("recovered-v3", 1, 1), ("recovered-v12", 8, 2)]);
        let counters = state.header.counters.get(&Single).expect("a row");
        let Counters { server, volume, replica, session, .. } = counters;
        assert_eq!((*server, *volume, *replica, *session), (4, 12, 91, 70));
        assert_eq!(state.volumes.get(&VolumeId(12)).map(|v| v.token), Some(Token(4)));
        assert_eq!(state.segment_count(), 3);
    }

    #[test]
    fn a_migrating_segment_does_not_raise_the_rebuilt_replica_count() {
        let mut copies: Vec<_> = (0..3)
            .flat_map(|index| (1..=3).map(move |server| copy(server, server, (1, index), (3, 9))))
            .collect();
        copies.push(copy(4, 4, (1, 1), (3, 9)));
        let replicas = |replicas, copies: &[CopyLeft]| {
            table(&Remains { replicas, ..remains(copies.to_vec()) }).1[0].replicas
        };
        assert_eq!(replicas(None, &copies), 3);
        assert_eq!(replicas(Some(2), &copies), 2, "an explicit count takes precedence");
    }

    #[test]
    fn a_rebuilt_set_has_the_newest_complete_replicas_or_its_segment_is_lost() {
        let mut copies = vec![
            copy(1, 1, (1, 0), (3, 9)),
            copy(2, 2, (1, 0), (3, 8)),
            copy(3, 3, (1, 0), (3, 9)),
            copy(3, 4, (1, 0), (3, 9)),
            copy(2, 5, (1, 1), (3, 9)),
            copy(4, 6, (1, 0), (4, 1)),
        ];
        for copy in &mut copies[4..] {
            copy.whole = false;
        }
        let (state, volumes) = table(&remains(copies));
        let members = |index| {
            let record = state.segment(SegmentId { volume: VolumeId(1), index }).expect("a record");
            record.members.iter().map(|m| (m.server.0, m.replica.0)).collect::<Vec<_>>()
        };
        assert_eq!(members(0), [(1, 1), (3, 3)]);
        assert_eq!(members(1), [(2, 0)], "placeholder replica");
        assert_eq!(volumes[0].lost, [SegmentId { volume: VolumeId(1), index: 1 }]);
        assert_eq!((volumes[0].segments, volumes[0].size_bytes), (1, 2 * SEGMENT_BYTES));
    }

    #[test]
    fn a_rebuilt_volume_keeps_its_replica_count_or_gets_three_if_servers_allow() {
        let replicas = |servers: &[u64], copies: Vec<CopyLeft>| {
            let mut remains = remains(copies);
            remains.servers.retain(|id, _| servers.contains(&id.0));
            table(&remains).1[0].replicas
        };
        let of = |servers: &[u64]| servers.iter().map(|&s| copy(s, s, (1, 0), (3, 9))).collect();
        assert_eq!(replicas(&[1, 2, 3, 4], of(&[1])), 3);
        assert_eq!(replicas(&[1], of(&[1])), 1);
        assert_eq!(replicas(&[1, 2, 3, 4], of(&[1, 2, 3, 4])), 4);
        // A former member has not seen the newest epoch.
        let mut former: Vec<CopyLeft> = of(&[1, 2, 3, 4]);
        former[3].epoch = Epoch(2);
        assert_eq!(replicas(&[1, 2, 3, 4], former), 3);
    }

    #[test]
    fn after_the_reports_complete_replicas_serve_and_other_segments_are_lost_not_holes() {
        let mut copies = vec![copy(1, 1, (1, 0), (3, 9)), copy(1, 2, (1, 1), (3, 9))];
        copies[1].whole = false;
        let mut remains = remains(copies);
        remains.servers.retain(|id, _| id.0 == 1);
        let rows = table(&remains).0.drain_changes();
        let rows = rows.iter().filter_map(|(key, row)| Some((key, row.as_ref()?)));
        let state = ClusterState::load(rows).expect("as written");
        let mut world = World { state, revision: LAST_ENTRY };
        begin(&mut world.state, 1, 0);
        world.run(Command::RegisterServer(register(1, 5))).expect("known by its directory");
        let CopyLeft { segment, replica, epoch, token, last, .. } = remains.copies[0];
        let reported = CopyReport {
            segment,
            replica,
            epoch,
            token,
            last,
            copying: false,
            lost: false,
            record: None,
        };
        let server = ServerId(1);
        let run = RunId(5);
        let servers = Vec::new();
        // The server does not report its incomplete replica.
        let report = ReportCopies {
            server,
            run,
            copies: vec![reported],
            fragments: Vec::new(),
            keys: Vec::new(),
            keys_intact: None,
            servers,
            last: true,
        };
        world.run(Command::ReportCopies(report)).expect("registered");
        world
            .run(Command::FinishRestore { without: Vec::new() })
            .expect("all servers have reported");
        let members = |index| world.record(index).members.iter().map(|m| m.replica.0).collect();
        let sets: [Vec<u64>; 2] = [0, 1].map(members);
        assert_eq!(sets, [vec![1], vec![0]], "placeholder replica");
        assert!(world.record(0).epoch > epoch && world.record(0).token > token);
    }

    #[test]
    fn rebuilt_metadata_is_written_as_a_backup_and_overwrites_no_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let out = dir.path().join("backup");
        let remains = remains(vec![copy(1, 5, (12, 1), (3, 9))]);
        let volumes = write_image(&out, &remains).expect("written");
        assert_eq!(volumes.len(), 1);
        assert!(matches!(write_image(&out, &remains), Err(ImageError::Exists(_))));
        let left: Vec<_> = fs::read_dir(dir.path()).expect("a directory").flatten().collect();
        assert_eq!(left.len(), 1, "{left:?}");
        let config = MetaConfig::new(1, ([127, 0, 0, 1], 7400).into(), dir.path().join("m1"));
        let restored = restore(&config, &out, 4).expect("restored");
        let has =
            (restored.cluster.as_str(), restored.volumes, restored.segments, restored.servers);
        assert_eq!(has, ("c", 1, 1, 4));
    }
}
