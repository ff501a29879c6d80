//! Tests of the erasure-coding commands, and the fixture that the scheduler's tests share.

use tidewater_proto::{
    erasure::{Base, ChunkSet, Fragment, FragmentDescription},
    ids::{Epoch, Position, ReplicaId, RunId, Token},
    record::{CopyReport, Member},
};

use super::*;
use crate::{
    state::{
        apply::restore::begin,
        command::{Active, Command, CreateSegment, ReportCopies},
        erasure::Change,
        migration::{self, Home, Move, Spec, Start},
        rows::Tier,
    },
    testing::{World, segment, volume},
};

pub(crate) const SCHEME: Scheme = Scheme { data: 4, parity: 2 };

impl World {
    /// Volume "v" with the policy 4+2, and an active segment 0 on servers 1 to 3.
    pub(crate) fn with_policy(servers: u64) -> Self {
        let mut world = Self::new(servers);
        world.run(Command::CreateVolume(volume("v", 3))).expect("created");
        world.set_scheme(Some(SCHEME)).expect("supported");
        let servers = [1, 2, 3].map(ServerId).to_vec();
        let place = CreateSegment { segment: segment(0), servers };
        world.run(Command::CreateSegment(place)).expect("placed");
        world.activate();
        world
    }

    /// Like [`Self::with_policy`], with a ready base on servers 1 to 6.
    pub(crate) fn coded(servers: u64) -> Self {
        let mut world = Self::with_policy(servers);
        world.begin_base().expect("begun");
        world.finish_base().expect("built");
        world
    }

    pub(crate) fn set_scheme(&mut self, scheme: Option<Scheme>) -> Outcome {
        let policy = scheme.map(|scheme| CodingPolicy { scheme, cold_after_ms: None });
        self.run(Command::Erasure(Op::SetPolicy { volume: "v".to_owned(), policy }))
    }

    fn activate(&mut self) {
        let record = self.record(0);
        let reports =
            vec![Active { segment: segment(0), epoch: record.epoch, token: record.token }];
        let server = record.primary_member().server;
        self.run(Command::ReportActive { server, reports }).expect("active");
    }

    pub(crate) fn change_coding(&mut self, change: Change) -> Outcome {
        self.run(change.of(segment(0)))
    }

    /// The newest base.
    pub(crate) fn base(&self) -> Base {
        self.record(0).coding.bases.pop().expect("a base")
    }

    pub(crate) fn begin_base(&mut self) -> Outcome {
        let revision = self.record(0).revision;
        let servers = (1..=6).map(ServerId).collect();
        self.change_coding(Change::Begin { revision, servers })
    }

    pub(crate) fn finish_base(&mut self) -> Outcome {
        let Base { id: base, epoch, .. } = self.base();
        let hashes = (0..6).map(|column| [column; 32]).collect();
        self.change_coding(Change::Built {
            base,
            epoch,
            chunks: Box::new((0..7).collect()),
            hashes,
        })
    }

    pub(crate) fn edit_record(&mut self, edit: impl FnOnce(&mut SegmentRecord)) {
        let mut record = self.record(0);
        edit(&mut record);
        self.state.put_segment(record);
    }

    fn replace(&mut self, column: usize, to: u64) -> Outcome {
        let base = self.base();
        let old = base.fragments[column].id;
        let to = ServerId(to);
        let reason = String::new();
        self.change_coding(Change::Replace { base: base.id, column, old, to, reason })
    }

    fn order(&mut self, op: fn(String) -> Op) {
        self.run(Command::Erasure(op("v".to_owned()))).expect("accepted");
    }
}

fn retired(world: &World) -> Vec<ReplicaId> {
    world.record(0).retired.iter().map(|member| member.replica).collect()
}

fn ids(base: &Base) -> Vec<ReplicaId> {
    base.fragments.iter().map(|fragment| fragment.id).collect()
}

#[test]
fn a_base_becomes_ready_only_in_its_epoch_and_a_segment_has_at_most_two() {
    let mut world = World::coded(6);
    world.begin_base().expect("a second base");
    assert!(world.begin_base().is_err());
    world.edit_record(|record| record.epoch = record.epoch.next());
    assert!(world.finish_base().is_err());
    assert_eq!(world.base().state, BaseState::Building);
}

#[test]
fn a_base_is_retired_only_when_no_replica_can_refer_to_it() {
    let mut world = World::coded(6);
    let base = world.base();
    let retire = |epoch| Change::Retire { base: base.id, epoch: Epoch(epoch) };
    assert!(world.change_coding(retire(1)).is_err(), "not draining");
    world.order(|volume| Op::Thaw { volume });
    assert!(world.change_coding(retire(0)).is_err(), "a past primary");
    let outside = Member { replica: ReplicaId(99), server: ServerId(4), fresh: false };
    world.edit_record(|record| record.former.push(outside));
    assert!(world.change_coding(retire(1)).is_err(), "a former member");
    world.edit_record(|record| record.learners = std::mem::take(&mut record.former));
    assert!(world.change_coding(retire(1)).is_err(), "a learner");
    world.edit_record(|record| record.learners.clear());
    assert!(world.begin_base().is_err(), "the thaw is unfinished");
    world.change_coding(retire(1)).expect("retired");
    assert_eq!(retired(&world), ids(&base));
    assert_eq!(world.record(0).coding.order, None);
}

#[test]
fn a_fragment_is_swapped_once_and_only_for_its_replacement() {
    let mut world = World::coded(7);
    let before = world.base();
    assert!(world.replace(0, 2).is_err(), "server 2 has another column");
    world.replace(0, 7).expect("placed");
    let base = before.id;
    let old = before.fragments[0].id;
    let new = world.base().fragments[0].replacement.expect("placed").id;
    let other = before.fragments[1].id;
    assert!(world.change_coding(Change::Swap { base, old: other, new }).is_err());
    world.change_coding(Change::Swap { base, old, new }).expect("swapped");
    assert!(world.change_coding(Change::Swap { base, old, new }).is_err());
    let expected = Fragment { hash: before.fragments[0].hash, ..Fragment::new(new, ServerId(7)) };
    assert_eq!((world.base().fragments[0], retired(&world)), (expected, vec![old]));
}

#[test]
fn fragments_keep_their_server_registered_until_a_purge_retires_them() {
    let mut world = World::coded(7);
    world.replace(0, 7).expect("placed");
    for server in [6, 7].map(ServerId) {
        assert!(world.run(Command::RemoveServer { server }).is_err());
    }
    world.run(Command::DeleteVolume { name: "v".to_owned(), keep_ms: 1 }).expect("deleted");
    world.run(Command::PurgeVolume { id: VolumeId(1), deletion: None }).expect("purged");
    assert_eq!(world.state.retired.len(), 3 + 6 + 1);
    assert_eq!(world.state.index.erasure, crate::state::erasure::Index::default());
    assert_eq!(world.state.erasure.policies.len(), 0);
}

#[test]
fn only_a_migration_for_speed_thaws_its_segments_and_only_with_room() {
    for (reason, tier, free_mib, thaws) in [
        (Reason::Predicted, Tier::Ssd, 7, true),
        (Reason::Predicted, Tier::Ssd, 6, false),
        (Reason::Manual, Tier::Nvme, 7, true),
        (Reason::Manual, Tier::Ssd, 7, false),
        (Reason::Manual, Tier::Hdd, 7, false),
        (Reason::Rebalance, Tier::Nvme, 7, false),
    ] {
        let free_bytes = (1..=6).map(|id| (ServerId(id), free_mib << 20)).collect();
        let mut world = World::coded(6);
        let home = Home::Anywhere;
        world.state.servers.get_mut(&ServerId(4)).expect("registered").devices[0].tier = tier;
        let spec =
            Spec { volume: VolumeId(1), reason, decision: None, probation_ms: 0, request: 0 };
        let moves = vec![Move { index: 0, target: [4, 5, 6].map(ServerId).to_vec(), bytes: 0 }];
        let start = Start { spec, actor: String::new(), home, moves, free_bytes };
        world.run(Command::Migration(migration::Op::Start(start))).expect("started");
        assert_eq!(world.base().state == BaseState::Draining, thaws, "{reason:?}");
    }
}

/// The description of each fragment of a base, with its server.
fn describe(base: &Base) -> Vec<(ServerId, FragmentDescription)> {
    let describe = |(column, fragment): (usize, &Fragment)| {
        let description = FragmentDescription {
            segment: segment(0),
            id: fragment.id,
            base: base.id,
            scheme: base.scheme,
            epoch: base.epoch,
            column: column as u8,
            chunks: base.chunks,
            hash: fragment.hash,
        };
        (fragment.server, description)
    };
    base.fragments.iter().enumerate().map(describe).collect()
}

/// Restores `backup` on servers that have restarted, and so report no records.
fn restored(mut backup: World, stored: &[(ServerId, FragmentDescription)]) -> World {
    let record = backup.record(0);
    begin(&mut backup.state, 7, 0);
    for server in (1..=7).map(ServerId) {
        let member = record.copy_on(server).map(|member| CopyReport {
            segment: segment(0),
            replica: member.replica,
            epoch: record.epoch,
            token: Token(0),
            last: Position::default(),
            copying: false,
            lost: false,
            record: None,
        });
        let own = stored.iter().filter(|(on, _)| *on == server);
        let report = ReportCopies {
            server,
            run: RunId(server.0),
            copies: member.into_iter().collect(),
            fragments: own.map(|(_, description)| description.clone()).collect(),
            keys: Vec::new(),
            keys_intact: None,
            servers: Vec::new(),
            last: true,
        };
        backup.run(Command::ReportCopies(report)).expect("reported");
    }
    backup.run(Command::FinishRestore { without: Vec::new() }).expect("finished");
    assert_eq!(backup.state.erasure.reported.len(), 0);
    backup
}

#[test]
fn a_restore_recovers_a_base_that_is_missing_or_unfinished_in_the_backup() {
    let base = World::coded(7).base();
    let mut building = World::with_policy(7);
    building.begin_base().expect("begun");
    for backup in [World::with_policy(7), building] {
        let world = restored(backup, &describe(&base));
        assert_eq!(world.record(0).coding.bases, std::slice::from_ref(&base));
        assert_eq!(retired(&world), []);
    }
}

#[test]
fn a_restore_keeps_an_incomplete_base_until_the_primary_has_drained_it() {
    let base = World::coded(7).base();
    let world = restored(World::with_policy(7), &describe(&base)[1..]);
    let found = world.base();
    assert_eq!((found.state, found.chunks), (BaseState::Draining, base.chunks));
    assert_eq!(
        (found.fragments[0], &found.fragments[1..]),
        (Fragment::ABSENT, &base.fragments[1..])
    );

    let mut building = World::with_policy(7);
    building.begin_base().expect("begun");
    let found = restored(building, &[]).base();
    assert_eq!((found.state, found.chunks), (BaseState::Draining, ChunkSet::default()));
}

#[test]
fn a_restore_prefers_a_complete_replacement_and_retires_the_other_fragment() {
    let base = World::coded(7).base();
    let mut stored = describe(&base);
    let first = stored[0].1.clone();
    let second = stored[1].1.clone();
    stored.push((ServerId(7), FragmentDescription { id: ReplicaId(100), ..first }));
    stored.push((ServerId(7), FragmentDescription { id: ReplicaId(101), hash: None, ..second }));
    stored.remove(2);
    let world = restored(World::coded(7), &stored);
    let found = world.base();
    assert_eq!((found.id, found.state), (base.id, BaseState::Ready));
    assert_eq!(ids(&found)[..2], [ReplicaId(100), base.fragments[1].id]);
    assert_eq!(found.fragments[2], Fragment { damaged: true, ..base.fragments[2] });
    assert_eq!(retired(&world), [base.fragments[0].id, ReplicaId(101)]);
}
