//! Records and states for the crate's tests.

use tidewater_proto::{
    ids::{Epoch, ReplicaId, Revision, RunId, SegmentId, ServerId, Token, VolumeId},
    record::{Durability, Member, SegmentRecord},
};

use crate::state::{
    ClusterState,
    apply::apply,
    command::{Command, CreateVolume, InitCluster, Proposal, RegisterServer},
    hosts::{self, Purpose},
    outcome::Outcome,
    rows::{Device, Tier, Topology},
};

pub(crate) const MIB: u64 = 1 << 20;

/// An active record whose replicas have the ids of their servers. The first server has the primary.
pub(crate) fn record(servers: &[u64]) -> SegmentRecord {
    let members: Vec<_> = servers.iter().map(|&id| member(id)).collect();
    SegmentRecord {
        segment: segment(0),
        revision: Revision(1),
        epoch: Epoch(1),
        token: Token(0),
        primary: members[0].replica,
        primary_run: RunId(servers[0]),
        replicas: members.len() as u8,
        floor: if members.len() >= 3 { 2 } else { 1 },
        members,
        learners: Vec::new(),
        aside: Vec::new(),
        recovery: tidewater_proto::recovery::Recovery::default(),
        former: Vec::new(),
        retired: Vec::new(),
        durability: Durability::Sync,
        active: Some((Epoch(1), Token(0))),
        snapshots: tidewater_proto::snapshot::SnapshotSet::default(),
        coding: tidewater_proto::erasure::Coding::default(),
    }
}

pub(crate) fn member(id: u64) -> Member {
    Member { replica: ReplicaId(id), server: ServerId(id), fresh: false }
}

/// A report of an empty log for each absent replica. Tests use it both for the absent replica and for the primary that
/// it is compared with.
pub(crate) fn empty_logs(record: &SegmentRecord) -> Vec<tidewater_proto::rpc::LogReport> {
    let report = |absent: &tidewater_proto::recovery::Absent| tidewater_proto::rpc::LogReport {
        volume: record.segment.volume.0,
        index: record.segment.index,
        replica: absent.replica.0,
        epoch: absent.epoch.0,
        ..Default::default()
    };
    record.recovery.absent.iter().map(report).collect()
}

/// Segment of the first volume.
pub(crate) fn segment(index: u32) -> SegmentId {
    SegmentId { volume: VolumeId(1), index }
}

/// A first registration, or a restart with another `run`.
pub(crate) fn register(id: u64, run: u64) -> RegisterServer {
    RegisterServer {
        is_unverified: false,
        server: None,
        store: format!("store-{id}"),
        run: RunId(run),
        topology: Topology { host: format!("host-{id}"), ..Topology::default() },
        control: ([127, 0, 0, 1], 7000 + id as u16).into(),
        shards: vec![([127, 0, 0, 1], 8000 + id as u16).into()],
        devices: vec![Device {
            name: "d".to_owned(),
            tier: Tier::Ssd,
            capacity_bytes: 1 << 40,
            used_bytes: 0,
            failed: false,
        }],
    }
}

/// Takes the host of server `id` out of service, with a meta node of the same id.
pub(crate) fn withdrawal(id: u64, purpose: Purpose) -> Command {
    Command::Host(hosts::Op::Withdraw {
        name: format!("host-{id}"),
        purpose,
        servers: [ServerId(id)].into(),
        meta_nodes: [id].into(),
    })
}

pub(crate) fn volume(name: &str, replicas: u8) -> CreateVolume {
    CreateVolume {
        name: name.to_owned(),
        size_bytes: 64 * MIB,
        replicas,
        durability: Durability::Sync,
        keys: None,
        labels: tidewater_proto::labels::Labels::new(),
    }
}

/// A state and the index of its last command.
pub(crate) struct World {
    pub(crate) state: ClusterState,
    pub(crate) revision: u64,
}

impl World {
    /// An initialised cluster with 1 MiB segments and servers 1 to `servers`.
    pub(crate) fn new(servers: u64) -> Self {
        Self::at_level(tidewater_proto::feature_level::SUPPORTED, servers)
    }

    /// Like [`Self::new`], but created at feature level `level`.
    pub(crate) fn at_level(level: u32, servers: u64) -> Self {
        let mut world = Self { state: ClusterState::default(), revision: 0 };
        let init = InitCluster { uuid: "test".to_owned(), segment_bytes: MIB, level };
        world.run(Command::InitCluster(init)).expect("init");
        for id in 1..=servers {
            world.run(Command::RegisterServer(register(id, id))).expect("register");
        }
        world
    }

    pub(crate) fn run(&mut self, command: Command) -> Outcome {
        self.revision += 1;
        let proposal = Proposal { now_ms: self.revision, command };
        apply(&mut self.state, Revision(self.revision), &proposal)
    }

    pub(crate) fn record(&self, index: u32) -> SegmentRecord {
        self.state.segment(segment(index)).expect("placed").as_ref().clone()
    }
}

/// A decision about volume 1, decoded from the row that a level-1 release stores.
pub(crate) fn level_1_decision(
    id: u64,
    status: &str,
    migration: Option<u64>,
) -> crate::state::predict::DecisionRow {
    let row = serde_json::json!({
        "id": id, "volume_name": "v", "status": status, "created_ms": 0, "migration": migration,
        "recommendation": {
            "volume": 1, "reason": "predicted", "sources": [1], "targets": [2], "bytes": 0, "evidence": "",
        },
    });
    serde_json::from_value(row).expect("released rows stay readable")
}
