use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::{
    diagnosis::checks::standbys,
    state::{
        command::{Attach, Command, Terms},
        limits::{self, Setting},
        quota,
        rows::{AttachMode, Holder, Liveness},
        snapshot::Op as SnapshotOp,
        standby::Backup,
    },
    testing::{MIB, World, volume},
};

const GROUP: [&str; 2] = ["a", "b"];

fn source(name: &str) -> Source {
    Source { cluster: "far".into(), volume_id: name.as_bytes()[0].into(), volume: name.into() }
}

fn prepare_op(name: &str, size_bytes: u64) -> Command {
    let volume = CreateVolume { size_bytes, ..volume(name, 1) };
    Command::Standby(Op::Prepare { volume, source: source(name), may_create: true })
}

fn promote_op(names: &[&str], force: bool) -> Command {
    let volumes = names.iter().map(|&name| name.to_owned()).collect();
    Command::Standby(Op::Promote { volumes, force })
}

fn attach_args(name: &str, mode: AttachMode, standby_role: Option<Role>) -> Attach {
    Attach {
        volume: name.into(),
        mode,
        holder: Holder { program: "p".into(), instance: "i".into(), ..Holder::default() },
        take_over: true,
        take_over_own: true,
        request: String::new(),
        liveness: Liveness::Unmonitored,
        terms: Terms { standby_role, ..Terms::default() },
    }
}

fn attach_op(name: &str, mode: AttachMode, role: Option<Role>) -> Command {
    let (snapshot, roll_back_to) = Default::default();
    let attach = Box::new(attach_args(name, mode, role));
    Command::Snapshot(SnapshotOp::Attach { attach, snapshot, roll_back_to })
}

fn snapshot_op(volume: &str, name: String) -> Command {
    let volumes = vec![volume.to_owned()];
    Command::Snapshot(SnapshotOp::Begin(Begin { volumes, name, hold_ms: 1, ..Begin::default() }))
}

/// Commands that a standby must refuse.
fn changes(name: &str) -> Vec<Command> {
    let volume = || name.to_owned();
    let alias = || SNAPSHOT_ALIAS.to_owned();
    let attach = Box::new(attach_args(name, AttachMode::Exclusive, Some(Role::Follow)));
    vec![
        attach_op(name, AttachMode::Exclusive, None),
        attach_op(name, AttachMode::Shared, None),
        Command::Attach(attach_args(name, AttachMode::ReadOnly, None)),
        Command::ResizeVolume { name: volume(), size_bytes: 900 * MIB },
        Command::GrowVolume { name: volume(), added_bytes: MIB, request: 1 },
        Command::Snapshot(SnapshotOp::Attach {
            attach,
            snapshot: String::new(),
            roll_back_to: alias(),
        }),
        Command::Snapshot(SnapshotOp::Delete { volume: volume(), name: alias(), actor: alias() }),
        Command::Snapshot(SnapshotOp::Release { volume: volume(), name: alias() }),
    ]
}

/// A cluster with a model of its data: the number of a complete backup, or `None` for a mixture.
struct Site {
    world: World,
    live: BTreeMap<VolumeId, Option<u64>>,
    snapshots: BTreeMap<SnapshotKey, Option<u64>>,
}

impl Site {
    /// The standbys of [`GROUP`] hold backup 1.
    fn new() -> Self {
        let (live, snapshots) = Default::default();
        let mut site = Self { world: World::new(1), live, snapshots };
        for name in GROUP {
            site.run(prepare_op(name, 64 * MIB)).unwrap();
        }
        site.update(&GROUP, 1).unwrap();
        site
    }

    fn run(&mut self, command: Command) -> Outcome {
        self.world.state.drain_changes();
        let before = self.world.state.hash();
        let outcome = self.world.run(command);
        self.world.state.drain_changes();
        let state = &self.world.state;
        assert!(outcome.is_ok() || before == state.hash(), "{outcome:?} changed the state");
        for &id in state.volumes.keys() {
            let inherited =
                state.snapshots.ancestors(id).next().and_then(|key| self.snapshots[&key]);
            self.live.entry(id).or_insert(inherited);
        }
        for &key in
            state.snapshots.rows.keys().filter(|key| !state.snapshots.cuts.contains(&key.id))
        {
            let data = *self.snapshots.entry(key).or_insert(self.live[&key.volume]);
            assert!(data.is_some(), "INV-STANDBY: a snapshot has part of a backup");
        }
        self.check();
        outcome
    }

    fn check(&self) {
        let state = &self.world.state;
        for (&id, row) in state.policies.standbys.rows.iter() {
            let backup = row.held.as_ref().map(|held| held.backup.snapshot_id);
            if let Some(key) = state.held_snapshot(id) {
                assert!(state.snapshots.rows.get(&key).is_some_and(|row| !row.temporary));
                assert_eq!(self.snapshots[&key], backup, "INV-STANDBY: wrong snapshot");
            }
            if matches!(row.phase, Phase::Clean | Phase::Promoted) {
                assert_eq!(self.live[&id], backup, "INV-STANDBY: wrong live contents");
            }
        }
        for row in state.attachments.values().filter(|row| row.snapshot == 0) {
            let is_allowed = match row.standby_role {
                None => state.standby(row.volume).is_none(),
                Some(role) => role == Role::Demote || state.standby(row.volume).is_some(),
            };
            assert!(is_allowed, "INV-STANDBY: {row:?} has the live volume");
        }
    }

    #[track_caller]
    fn refuses(&mut self, command: Command, expected: &str) {
        let refusal = self.run(command).unwrap_err().to_string();
        assert!(refusal.contains(expected), "{refusal}");
    }

    fn id(&self, name: &str) -> VolumeId {
        self.world.state.index.names[name]
    }

    /// Attaches as a follower and writes part of backup `number`, or attaches for a demotion.
    fn begin(&mut self, name: &str, role: Role, number: u64) -> Result<Commit, Rejected> {
        let attached = self.run(attach_op(name, AttachMode::Exclusive, Some(role)))?;
        let Applied::Session(session) = attached else { panic!("{attached:?}") };
        let volume = self.id(name);
        if role == Role::Follow {
            self.run(Command::Standby(Op::BeginUpdate { session, plan: JobSize::default() }))?;
            self.live.insert(volume, None);
        }
        let snapshot_id = self.live[&volume].unwrap_or(number);
        let group = GROUP.map(|name| source(name).volume_id).to_vec();
        let backup = Backup { snapshot_id, snapshot_ms: number, group, ..Backup::default() };
        Ok(Commit { volume, session, source: source(name), backup, keys: None })
    }

    /// Completes the writes, takes the snapshot, and returns the command that commits it.
    fn finish(&mut self, commits: Vec<Commit>) -> Result<Command, Rejected> {
        let cut = check_commit(&self.world.state, &commits)?.ok_or(Rejected::NotReady)?;
        self.live.extend(commits.iter().map(|c| (c.volume, Some(c.backup.snapshot_id))));
        self.run(Command::Snapshot(SnapshotOp::Begin(Begin { hold_ms: 1, ..cut })))?;
        let snapshot = self.world.revision;
        self.run(Command::Snapshot(SnapshotOp::Finish { id: snapshot }))?;
        Ok(Command::Standby(Op::Commit { commits, snapshot }))
    }

    fn update(&mut self, names: &[&str], number: u64) -> Outcome {
        let commits = names.iter().map(|name| self.begin(name, Role::Follow, number));
        let commits = commits.collect::<Result<_, _>>()?;
        let command = self.finish(commits)?;
        self.run(command.clone())?;
        self.run(command)
    }

    fn behind(&self, now_ms: u64) -> Vec<String> {
        standbys::behind(&self.world.state, now_ms).into_iter().map(|(name, _)| name).collect()
    }
}

#[test]
fn standby_refuses_changes_and_serves_only_complete_backups() {
    let mut site = Site::new();
    site.begin("a", Role::Follow, 2).unwrap();
    for command in GROUP.into_iter().flat_map(changes) {
        site.refuses(command, "a standby");
    }
    site.refuses(snapshot_op("a", "s".into()), "unfinished update");
    site.refuses(attach_op("a", AttachMode::Exclusive, Some(Role::Demote)), "unfinished update");
    site.run(prepare_op("c", MIB)).unwrap();
    site.refuses(attach_op("c", AttachMode::ReadOnly, None), "no complete backup");
    site.refuses(promote_op(&["a", "c"], true), "no complete backup");
    let other = Op::Prepare { volume: volume("a", 1), source: source("z"), may_create: true };
    site.refuses(Command::Standby(other), "follows \"a\"");
    let refusal = World::at_level(2, 1).run(prepare_op("a", MIB)).unwrap_err();
    assert!(refusal.to_string().contains("feature level 3"), "{refusal}");
}

#[test]
fn new_standby_has_its_keys_at_once_and_keeps_them_when_unverified() {
    let keys = tidewater_proto::rpc::KeySlots { master_id: "m".into(), slots: vec!["s".into()] };
    let volume = CreateVolume { keys: Some(keys), ..volume("c", 1) };
    let prepare = Command::Standby(Op::Prepare { volume, source: source("c"), may_create: true });
    let refusal = World::at_level(3, 1).run(prepare.clone()).unwrap_err();
    assert!(refusal.to_string().contains("feature level 4"), "{refusal}");
    let mut site = Site::new();
    site.run(prepare).unwrap();
    assert_eq!(site.world.state.master_id(site.id("c")), "m");
    begin_restore(&mut site.world.state);
    let commit = site.begin("c", Role::Demote, 2).unwrap();
    let refusal = check_member(&site.world.state, &commit).unwrap_err();
    assert!(refusal.to_string().contains("become unencrypted"), "{refusal}");
}

#[test]
fn reader_keeps_its_backup_until_its_next_process_replaces_it() {
    let mut site = Site::new();
    let read = |site: &Site| -> Vec<_> {
        let rows = site.world.state.attachments.values();
        rows.map(|a| site.snapshots[&SnapshotKey { volume: a.volume, id: a.snapshot }]).collect()
    };
    site.run(attach_op("a", AttachMode::ReadOnly, None)).unwrap();
    assert_eq!(site.update(&GROUP, 2), Ok(Applied::Unchanged), "a repeated commit is harmless");
    assert_eq!(read(&site), [Some(1)]);
    let kept: Vec<_> = site.world.state.snapshots.rows.values().map(|row| row.temporary).collect();
    assert_eq!(kept, [true, false, false]);
    site.run(attach_op("a", AttachMode::ReadOnly, None)).unwrap();
    assert_eq!(read(&site), [Some(2)]);
}

#[test]
fn promotion_during_an_update_keeps_the_backup_and_the_settings_despite_a_quota() {
    let mut site = Site::new();
    let before = GROUP.map(|name| site.id(name));
    let changes = vec![(Setting::Weight, Some(7)), (Setting::FollowProgram, Some(0))];
    site.run(Command::Limits(limits::Op::Set { volume: "a".into(), changes })).unwrap();
    site.run(prepare_op("a", 99 * MIB)).unwrap();
    site.run(Command::Quota(quota::Op::Prefix { prefix: "a".into(), limit_bytes: Some(1) }))
        .unwrap();
    let late = site.begin("a", Role::Follow, 2).unwrap();
    let token = |site: &Site| site.world.state.volumes.get(&before[0]).unwrap().token;
    let follower = token(&site);
    assert_eq!(site.run(promote_op(&["b"], false)), Ok(Applied::Done));
    assert_eq!(site.run(promote_op(&["a"], false)), Ok(Applied::Unchanged));
    assert!(token(&site) > follower && site.finish(vec![late]).is_err());
    let [a, b] = GROUP.map(|name| site.id(name));
    let state = &site.world.state;
    assert!(a != before[0] && b == before[1]);
    assert!(state.standing(a).stays);
    assert_eq!((state.weight_of(a), state.volumes.get(&a).unwrap().size_bytes), (7, 64 * MIB));
    assert_eq!((state.jobs.rows.len(), state.snapshots.of(b).count()), (0, 0));
    site.refuses(prepare_op("a", MIB), "has been promoted");
    site.run(attach_op("a", AttachMode::Shared, None)).unwrap();
    site.refuses(attach_op("a", AttachMode::Exclusive, Some(Role::Demote)), "is attached");
}

#[test]
fn template_of_a_promotion_stays_until_its_earlier_snapshots_are_deleted() {
    let mut site = Site::new();
    let old = site.id("a");
    site.run(snapshot_op("a", "monday".into())).unwrap();
    site.run(Command::Snapshot(SnapshotOp::Finish { id: site.world.revision })).unwrap();
    site.begin("a", Role::Follow, 2).unwrap();
    site.run(promote_op(&["a"], false)).unwrap();
    let Ok(Applied::Session(session)) = site.run(attach_op("a", AttachMode::ReadOnly, None)) else {
        panic!("the promoted volume cannot be attached");
    };
    site.run(Command::Snapshot(SnapshotOp::FinishFlatten { session })).unwrap();
    site.run(Command::Detach { session, force: false }).unwrap();

    let mut holders = crate::health::holders::Holders::default();
    for second in 0..60 {
        assert_eq!(holders.review(&site.world.state, 1, second * 1_000).commands, []);
    }
    let template = site.world.state.volume_name(old).to_owned();
    let anchor = site.world.state.template_anchor(old).unwrap();
    let anchor = site.world.state.snapshots.rows.get(&anchor).unwrap().name.clone();
    let delete = |name| {
        Command::Snapshot(SnapshotOp::Delete {
            volume: template.clone(),
            name,
            actor: String::new(),
        })
    };
    site.refuses(delete(anchor), "out of the trash");
    site.run(delete("monday".into())).unwrap();
    site.run(holders.review(&site.world.state, 1, 60_000).commands.remove(0)).unwrap();
    assert!(site.world.state.index.trashed.contains(&old));
}

#[test]
fn group_advances_together_and_a_member_from_the_trash_is_not_mixed_in() {
    let mut site = Site::new();
    assert!(site.update(&["a"], 2).unwrap_err().to_string().contains("same group"));
    let id = site.id("b");
    site.run(Command::DeleteVolume { name: "b".into(), keep_ms: 1 }).unwrap();
    site.update(&["a"], 2).unwrap();
    site.run(Command::RestoreVolume { id, name: String::new() }).unwrap();
    site.refuses(promote_op(&GROUP, false), "different points in time");
    site.update(&GROUP, 2).unwrap();
    site.run(promote_op(&GROUP, false)).unwrap();
}

#[test]
fn lag_follows_a_standby_through_rename_trash_and_purge() {
    let mut site = Site::new();
    let id = site.id("a");
    site.run(Command::Standby(Op::Expect { volume: "a".into(), every_ms: Some(1_000) })).unwrap();
    assert!(site.behind(3_001).is_empty());
    assert_eq!(site.behind(3_002), ["a"]);
    site.update(&GROUP, u64::MAX).unwrap();
    assert!(site.behind(3_002).is_empty());
    site.run(Command::RenameVolume { name: "a".into(), to: "z".into() }).unwrap();
    assert_eq!(site.behind(4_000), ["z"], "the source's clock is ahead");
    site.run(Command::DeleteVolume { name: "z".into(), keep_ms: 1 }).unwrap();
    assert!(site.behind(4_000).is_empty());
    site.run(Command::PurgeVolume { id, deletion: None }).unwrap();
    assert!(site.world.state.standby(id).is_none());
}

#[test]
fn standby_in_restored_metadata_waits_for_an_operator() {
    let mut site = Site::new();
    crate::state::apply::restore::begin(&mut site.world.state, 1, 0);
    site.world.state.recovery.restore.clear();
    assert_eq!(site.behind(0), GROUP);
    site.refuses(attach_op("a", AttachMode::Exclusive, Some(Role::Follow)), "restored metadata");
    site.refuses(promote_op(&["a"], false), "restored metadata");
    let demotion = site.begin("a", Role::Demote, 1).unwrap();
    let command = site.finish(vec![demotion]).unwrap();
    site.run(command).unwrap();
    site.run(promote_op(&["b"], true)).unwrap();
    site.update(&["a"], 2).unwrap();
    assert!(site.behind(0).is_empty());
}

proptest! {
    /// Followers stall at any step, and continue after others have taken over or the group has been promoted.
    #[test]
    fn standbys_hold_complete_backups_in_any_history(steps in prop::collection::vec((0..16_u8, 0..8_usize), 1..80)) {
        let (mut site, mut writing, mut delayed) = (Site::new(), Vec::new(), Vec::new());
        for (number, (kind, pick)) in (2..).zip(steps) {
            let name = GROUP[pick % 2];
            let command = match kind {
                0..=3 => {
                    let role = if kind < 2 { Role::Follow } else { Role::Demote };
                    writing.extend(GROUP.iter().map(|name| site.begin(name, role, number)).collect::<Result<Vec<_>, _>>());
                    None
                }
                4..=6 => {
                    delayed.extend(writing.pop().and_then(|commits| site.finish(commits).ok()));
                    delayed.pop_if(|_| pick > 2)
                }
                7 | 8 => delayed.pop(),
                9 => Some(promote_op(&[name], pick > 3)),
                10 => Some(attach_op(name, AttachMode::ReadOnly, None)),
                11 => changes(name).into_iter().nth(pick),
                12 => Some(prepare_op(name, (64 + number) * MIB)),
                13 => {
                    delayed.push(Command::Snapshot(SnapshotOp::Finish { id: site.world.revision + 1 }));
                    Some(snapshot_op(name, format!("s{number}")))
                }
                _ => site.world.state.attachments.keys().next().map(|&session| Command::Detach { session, force: false }),
            };
            drop(command.map(|command| site.run(command)));
        }
        site.run(promote_op(&["a"], false)).unwrap();
        let [a, b] = GROUP.map(|name| site.live[&site.id(name)]);
        prop_assert!(a.is_some() && a == b, "INV-STANDBY: promoted at {a:?} and {b:?}");
    }
}
