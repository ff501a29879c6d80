use proptest::prelude::*;
use tidewater_proto::{feature_level, ids::Revision, rpc::PolicySettings};

use super::{findings::lapses, *};
use crate::{
    state::{
        apply::apply,
        backup::{self, LastBackup},
        command::Proposal,
        failover,
        outcome::{Applied, Outcome},
        protection::Op,
        rows::EventKind,
    },
    testing::{World, volume},
};

const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// A cluster with a clock. Each round plans from the replicated state alone, as a new leader does.
struct Site {
    world: World,
    now_ms: u64,
}

fn hourly(prefix: &str, last: u32) -> PolicySettings {
    PolicySettings {
        prefixes: vec![prefix.into()],
        every_ms: HOUR,
        keep: Some(KeepRules { last, ..KeepRules::default() }),
        ..PolicySettings::default()
    }
}

fn together(last: u32) -> PolicySettings {
    PolicySettings { together: true, ..hourly("db", last) }
}

impl Site {
    fn new(volumes: &[&str]) -> Self {
        let mut site = Self { world: World::new(1), now_ms: 20_000 * DAY };
        for name in volumes {
            site.run(Command::CreateVolume(volume(name, 1))).unwrap();
        }
        site
    }

    fn run(&mut self, command: Command) -> Outcome {
        self.world.revision += 1;
        apply(
            &mut self.world.state,
            Revision(self.world.revision),
            &Proposal { now_ms: self.now_ms, command },
        )
    }

    fn set(&mut self, name: &str, settings: PolicySettings) {
        let revision = self.world.state.policy_named(name).map_or(0, |row| row.revision);
        self.run(Command::Protection(Op::Set {
            name: name.into(),
            settings: Box::new(settings),
            revision,
        }))
        .unwrap();
    }

    fn take_due(&mut self) {
        for begin in
            plan(&self.world.state, self.now_ms).runs.into_iter().filter_map(|run| run.create)
        {
            self.run(Command::Snapshot(snapshot::Op::Begin(Begin { hold_ms: 1, ..begin })))
                .unwrap();
            self.run(Command::Snapshot(snapshot::Op::Finish { id: self.world.revision })).unwrap();
        }
    }

    fn deletions(&self) -> Vec<Command> {
        plan(&self.world.state, self.now_ms)
            .runs
            .into_iter()
            .flat_map(|run| run.deletions)
            .collect()
    }

    fn round(&mut self) {
        self.take_due();
        for deletion in self.deletions() {
            self.run(deletion).unwrap();
        }
        let left = plan(&self.world.state, self.now_ms).runs;
        assert!(left.is_empty(), "{left:?}");
    }

    fn run_for(&mut self, hours: u64) {
        for _ in 0..hours {
            self.now_ms += HOUR;
            self.round();
        }
    }

    /// The ids of a volume's snapshots whose names contain `part`.
    fn cuts(&self, volume: &str, part: &str) -> Vec<u64> {
        let state = &self.world.state;
        let all = state.snapshots.of(state.volume_named(volume).unwrap().id);
        all.filter(|(_, row)| row.name.contains(part)).map(|(key, _)| key.id).collect()
    }

    fn name_of(&self, cut: u64) -> String {
        let mut rows = self.world.state.snapshots.rows.iter();
        rows.find(|(key, _)| key.id == cut).unwrap().1.name.clone()
    }

    fn missed(&self) -> Vec<(String, String)> {
        lapses(&self.world.state, self.now_ms).snapshots
    }
}

#[test]
fn each_policy_and_schedule_expires_only_its_own_snapshots() {
    let mut site = Site::new(&["prod/db", "test/db"]);
    site.set("short", hourly("prod/", 2));
    site.set("long", PolicySettings { every_ms: DAY, ..hourly("prod/db", 9) });
    let schedule = Some(Schedule { every_ms: HOUR, keep: 1 });
    site.run(Command::Snapshot(snapshot::Op::SetSchedule { volume: "prod/db".into(), schedule }))
        .unwrap();
    site.run_for(50);
    assert_eq!(["short", "long", "auto-1"].map(|part| site.cuts("prod/db", part).len()), [2, 3, 1]);
    assert!(site.cuts("test/db", "").is_empty() && site.missed().is_empty());
}

#[test]
fn clock_that_steps_and_returns_expires_no_snapshot_early() {
    for days in [200, -3_000] {
        let mut site = Site::new(&["db"]);
        let keep = KeepRules { last: 2, daily: 3, ..KeepRules::default() };
        site.set("p", PolicySettings { keep: Some(keep), ..hourly("db", 1) });
        let schedule = Some(Schedule { every_ms: HOUR, keep: 2 });
        site.run(Command::Snapshot(snapshot::Op::SetSchedule { volume: "db".into(), schedule }))
            .unwrap();
        site.run_for(4 * 24 + 12);
        let before = site.cuts("db", "");
        let right_ms = site.now_ms;
        for now_ms in [right_ms.saturating_add_signed(days * DAY.cast_signed()), right_ms + MINUTE]
        {
            site.now_ms = now_ms;
            site.round();
            let kept = site.cuts("db", "");
            assert!(before.iter().all(|cut| kept.contains(cut)), "{days}: {before:?} {kept:?}");
        }
        site.run_for(7 * 24);
        assert_eq!(site.cuts("db", "").len(), before.len(), "{days}: the spares must expire");
    }
}

#[test]
fn rules_of_one_volume_must_fit_its_limit_together() {
    let mut site = Site::new(&["db", "web"]);
    site.set("first", hourly("db", 150));
    let check = |site: &Site, volume, changed, wanted| {
        let state = &site.world.state;
        limit::check(state, state.volume_named(volume).unwrap().id, changed, wanted)
    };
    let refusal = check(&site, "db", Some("second"), 101).unwrap_err().to_string();
    assert!(
        refusal.contains("room for 100 ") && refusal.contains("\"first\" keeps 150"),
        "{refusal}"
    );
    assert!(check(&site, "db", None, 101).is_err());
    assert!(check(&site, "db", Some("second"), 100).is_ok());
    assert!(check(&site, "db", Some("first"), 250).is_ok());
    assert!(check(&site, "web", Some("second"), 250).is_ok());
    site.set("second", hourly("db", 150));
    assert!(check(&site, "db", Some("second"), 140).is_ok(), "a step toward the limit");
}

#[test]
fn volume_at_its_limit_keeps_getting_snapshots_and_keeps_its_oldest() {
    let mut site = Site::new(&["db"]);
    site.set("first", hourly("db", 200));
    site.set("second", PolicySettings { every_ms: 2 * HOUR, ..hourly("db", 200) });
    site.round();
    let oldest = ["first", "second"].map(|name| site.cuts("db", name)[0]);
    for _ in 0..190 {
        site.now_ms += HOUR;
        // As the leader does: a run deletes and then creates, and a refused run is planned again.
        for _ in 0..3 {
            for run in plan(&site.world.state, site.now_ms).runs {
                for deletion in run.deletions {
                    site.run(deletion).unwrap();
                }
                let begin =
                    run.create.map(|begin| snapshot::Op::Begin(Begin { hold_ms: 1, ..begin }));
                if begin.is_some_and(|begin| site.run(Command::Snapshot(begin)).is_ok()) {
                    site.run(Command::Snapshot(snapshot::Op::Finish { id: site.world.revision }))
                        .unwrap();
                }
            }
        }
        assert!(plan(&site.world.state, site.now_ms).runs.is_empty());
    }
    assert_eq!(site.cuts("db", "auto").len(), 255, "a backup's snapshot has room");
    assert_eq!(["first", "second"].map(|name| site.cuts("db", name)[0]), oldest);
    assert_eq!(site.cuts("db", "second").len(), 96, "the denser snapshots go first");
    assert_eq!(lapses(&site.world.state, site.now_ms).crowded_volumes.len(), 1);
}

#[test]
fn pages_list_every_covered_volume_once_with_its_newest_intact_cut() {
    let mut site = Site::new(&["a", "db/1", "db/2", "db/3", "m", "web/1", "web/2", "x", "z"]);
    let volumes = vec!["a".into(), "web/1".into(), "z".into()];
    site.set("p", PolicySettings { volumes, groups: vec!["db/".into()], ..hourly("web", 5) });
    site.run(Command::Protection(Op::Assign { volume: "m".into(), policy: Some("p".into()) }))
        .unwrap();
    site.run_for(2);
    // The newest cut of the group now has a member outside it.
    site.run(Command::RenameVolume { name: "db/3".into(), to: "left".into() }).unwrap();
    let state = &site.world.state;
    let policy = state.policy_named("p").unwrap();
    let all = Cuts::of_policy(state, policy.id);
    for limit in 1..5 {
        let mut names = Vec::<&str>::new();
        loop {
            let page = state
                .covered_after(policy, names.last().unwrap_or(&""), limit, |name| name != "web/2");
            if page.is_empty() {
                break;
            }
            let near = Cuts::around(state, policy, &page);
            for id in page {
                let newest = |cuts: &Cuts<'_>| cuts.intact(id).last().unwrap().0;
                assert_eq!(newest(&near), newest(&all));
                names.push(state.volume_name(id));
            }
        }
        assert_eq!(names, ["a", "db/1", "db/2", "m", "web/1", "z"]);
    }
}

#[test]
fn repositories_that_policies_have_left_are_remembered_from_level_6_until_they_are_forgotten() {
    let former = |site: &Site| {
        site.world.state.policies.protection.former_repositories.keys().cloned().collect::<Vec<_>>()
    };
    let leave = |level, addresses: &[String]| {
        let mut site = Site { world: World::at_level(level, 1), now_ms: DAY };
        for repository in addresses {
            site.set("p", PolicySettings { repository: repository.clone(), ..hourly("db", 1) });
        }
        site.run(Command::Protection(Op::Delete { name: "p".into() })).unwrap();
        site
    };
    let addresses: Vec<_> = (10..50).map(|number| format!("/backups/{number}")).collect();
    assert!(former(&leave(feature_level::RELEASE_0_4, &addresses)).is_empty());
    let mut site = leave(feature_level::RELEASE_0_5, &addresses);
    assert_eq!(former(&site), addresses[8..], "the oldest are dropped");
    let forget = backup::Op::Forget { location: addresses[8].clone(), program: None };
    site.run(Command::Backup(forget)).unwrap();
    assert_eq!(former(&site), addresses[9..]);
}

#[test]
fn recreated_policy_leaves_the_snapshots_of_its_namesake() {
    let mut site = Site::new(&["db"]);
    site.set("p", hourly("db", 3));
    site.run_for(5);
    let before = site.cuts("db", "");
    site.run(Command::Protection(Op::Delete { name: "p".into() })).unwrap();
    site.set("p", hourly("db", 1));
    site.run_for(5);
    assert_eq!(site.cuts("db", "").split_last().unwrap().1, before);
}

#[test]
fn expiry_that_was_planned_before_a_change_deletes_no_member_of_the_group() {
    for change in ["none", "rename", "trash", "clone", "keep", "delete policy", "delete newest"] {
        let mut site = Site::new(&["db1", "db2"]);
        site.set("p", together(1));
        site.run_for(1);
        site.now_ms += HOUR;
        site.take_due();
        let cuts = site.cuts("db1", "");
        let expiry = site.deletions().remove(0);
        let volume = "db2".to_owned();
        let command = match change {
            "rename" => Command::RenameVolume { name: volume, to: "other".into() },
            "trash" => Command::DeleteVolume { name: volume, keep_ms: DAY },
            "clone" => Command::Snapshot(snapshot::Op::Clone {
                volume,
                snapshot: site.name_of(cuts[0]),
                name: "c".into(),
            }),
            "delete policy" => Command::Protection(Op::Delete { name: "p".into() }),
            "delete newest" => Command::Snapshot(snapshot::Op::Delete {
                volume,
                name: site.name_of(cuts[1]),
                actor: String::new(),
            }),
            _ => Command::Protection(Op::Set {
                name: "p".into(),
                settings: Box::new(together(if change == "keep" { 2 } else { 1 })),
                revision: site.world.state.policy_named("p").unwrap().revision,
            }),
        };
        site.run(command).unwrap();
        assert_eq!(site.run(expiry) == Ok(Applied::Done), change == "none", "{change}");
        site.round();
        assert_eq!(site.cuts("db1", "").contains(&cuts[0]), change != "none", "{change}");
    }
}

#[test]
fn program_and_group_that_overlap_share_their_cuts() {
    let mut site = Site::new(&["data", "wal", "wal-archive", "web"]);
    let definition = failover::Definition {
        volumes: vec!["data".into(), "wal".into()],
        ..failover::Definition::default()
    };
    site.run(Command::Failover(failover::Op::Define { name: "pg".into(), definition })).unwrap();
    site.set("p", PolicySettings { groups: vec!["wal".into()], ..hourly("web", 2) });
    site.run_for(3);
    let [data, wal, archive, web] =
        ["data", "wal", "wal-archive", "web"].map(|name| site.cuts(name, ""));
    assert!(data.len() == 2 && data == wal && data == archive && web.len() == 2 && web != data);
}

#[test]
fn incomplete_snapshot_is_retaken_and_displaces_no_complete_one() {
    let mut site = Site::new(&["db"]);
    site.set("p", hourly("db", 2));
    site.run_for(2);
    let cuts = site.cuts("db", "");
    site.world
        .state
        .snapshots
        .rows
        .get_mut(&SnapshotKey { volume: VolumeId(1), id: cuts[1] })
        .unwrap()
        .expected = 1;
    site.round();
    assert_eq!(site.cuts("db", "").split_last().unwrap().1, cuts);
}

#[test]
fn outage_is_reported_but_a_shorter_interval_is_not() {
    let mut site = Site::new(&["db"]);
    site.set("p", PolicySettings { every_ms: DAY, ..hourly("db", 3) });
    site.run_for(9);
    site.set("p", hourly("db", 3));
    site.run_for(3);
    assert!(site.missed().is_empty());
    site.now_ms += 30 * DAY;
    assert!(site.missed()[0].1.contains("every snapshot since 2024-10-04T13:00:00Z"));
    site.round();
    assert!(site.missed()[0].1.contains("resumed at 2024-11-03T12:00:00Z"));
    assert_eq!(site.cuts("db", "").len(), 4, "the gap may be a clock step");
    site.run_for(1);
    assert!(site.missed().is_empty());
    site.run_for(24);
    assert_eq!(site.cuts("db", "").len(), 3);
}

#[test]
fn base_of_the_next_backup_is_kept_and_a_late_backup_is_reported() {
    let mut site = Site::new(&["db"]);
    site.set("p", PolicySettings { repository: "/r".into(), ..hourly("db", 1) });
    let late = |site: &Site| lapses(&site.world.state, site.now_ms).backups.len();
    site.run_for(1);
    assert_eq!(late(&site), 0);
    site.run_for(1);
    let snapshot_id = site.cuts("db", "")[0];
    for (location, expected) in [("/other", 1), ("/r", 0)] {
        let policy = site.world.state.policy_named("p").unwrap().id;
        let backup =
            LastBackup { id: "b".into(), snapshot_id, snapshot_ms: site.now_ms, finished_ms: 0 };
        site.run(Command::Protection(Op::RecordBackup {
            policy,
            volume: VolumeId(1),
            location: location.into(),
            backup,
        }))
        .unwrap();
        assert_eq!(late(&site), expected);
    }
    site.run_for(3);
    assert_eq!((site.cuts("db", "")[0], late(&site)), (snapshot_id, 1));
    site.set("p", hourly("db", 1));
    site.round();
    assert_eq!((site.cuts("db", "").len(), late(&site)), (1, 0));
}

#[test]
fn round_over_several_volumes_records_one_event_for_each_verb() {
    let mut site = Site::new(&["a", "b", "c"]);
    site.set("p", hourly("", 1));
    for _ in 0..2 {
        site.run_for(1);
        site.now_ms += crate::state::trail::BURST_MS;
        site.run(Command::Trail(crate::state::trail::Op::EndBursts)).unwrap();
    }
    let events = site.world.state.events.values().filter(|row| row.kind == EventKind::PolicyRan);
    let details: Vec<_> = events.map(|row| row.detail.as_str()).collect();
    assert_eq!(details, ["created 3 snapshots", "created 3 snapshots", "expired 3 snapshots"]);
}

#[test]
fn policies_need_feature_level_5() {
    let set = Command::Protection(Op::Set {
        name: "p".into(),
        settings: Box::new(hourly("", 1)),
        revision: 0,
    });
    assert!(World::at_level(feature_level::RELEASE_0_3, 1).run(set.clone()).is_err());
    assert!(World::new(1).run(set).is_ok());
}

proptest! {
    #[test]
    fn clock_steps_leave_a_current_cut_and_every_gap_is_reported(
        steps in proptest::collection::vec(prop_oneof![0..90_i64, -300..300_i64, -500_000..500_000_i64], 1..20),
    ) {
        let mut site = Site::new(&["db1", "db2"]);
        site.set("p", together(3));
        let started_ms = site.now_ms;
        site.round();
        for minutes in steps {
            let before = site.cuts("db1", "");
            let earlier_ms = site.now_ms;
            site.now_ms = earlier_ms.saturating_add_signed(minutes * MINUTE.cast_signed());
            site.round();

            let cuts = site.cuts("db1", "");
            prop_assert_eq!(&cuts, &site.cuts("db2", ""));
            prop_assert!((before.len().min(3)..=5).contains(&cuts.len()) && cuts.contains(before.last().unwrap()));
            let newest = site.world.state.snapshots.of(VolumeId(1)).last().unwrap().1;
            prop_assert_eq!(newest.created_ms / HOUR, site.now_ms / HOUR);
            if site.now_ms / HOUR > earlier_ms.max(started_ms) / HOUR + 1 {
                prop_assert_eq!(site.missed().len(), 2);
            }
        }
    }
}

#[test]
fn a_named_volume_that_does_not_exist_is_reported() {
    let mut site = Site::new(&["db"]);
    let volumes = vec!["db".into(), "mail".into()];
    site.set("p", PolicySettings { volumes, ..hourly("other", 1) });
    let missing = |site: &Site| lapses(&site.world.state, site.now_ms).missing_volumes;
    let [(subject, message)] = &missing(&site)[..] else { panic!("expected one problem") };
    assert_eq!(subject, "policy p");
    assert!(message.contains("\"mail\""), "{message}");
    site.run(Command::CreateVolume(volume("mail", 1))).unwrap();
    assert_eq!(missing(&site), []);
}
