//! Applications on ext4 keep their committed data through server kills and crashes of their own machine.

use std::time::Duration;

use tidewater_jepsen::{
    checker::{CheckVerdict, Rank},
    history::{Event, Kind, Op},
    nemesis::{Nemesis, bites},
    report,
    run::{RunSpec, run_until},
    workload::{Workload, can_mount_volumes},
};
use tidewater_launcher::ScratchDir;

const COMMITTED_MIN: usize = 100;
/// Extra time that a slow machine may take to produce the events a test needs.
const OVERTIME: Duration = Duration::from_mins(4);

fn commits(events: &[Event]) -> usize {
    events.iter().filter(|event| (event.op, event.kind) == (Op::Add, Kind::Ok)).count()
}

/// Whether the client machine has crashed under load.
fn has_crashed(events: &[Event]) -> bool {
    bites(events).iter().any(|impact| impact.component() == "client" && impact.bit())
}

/// Runs an application under faults for at least `length`, and until it has committed enough entries and its
/// machine has crashed.
fn keeps_what_it_committed(workload: Workload, nemesis: Nemesis, length: Duration) {
    if let Err(why) = can_mount_volumes() {
        tidewater_proto::testing::skip(&why);
        return;
    }
    let directory = ScratchDir::create(None).expect("a disk");
    let spec = RunSpec {
        workload,
        nemesis,
        length,
        seed: tidewater_proto::testing::seed(),
        folder: directory.path().to_path_buf(),
        keep: false,
        proxied: false,
    };
    let is_enough = |events: &[Event]| commits(events) >= COMMITTED_MIN && has_crashed(events);
    let outcome = run_until(&spec, OVERTIME, is_enough).expect("the harness does not fail");
    let summary = report::summary(&spec, &outcome);
    eprintln!("{summary}");
    assert_eq!(outcome.rank(), Rank::Valid, "{summary}");
    let committed = outcome.verdicts.iter().find(|(checker, _)| *checker == "committed");
    assert_eq!(committed.map(|(_, verdict)| verdict), Some(&CheckVerdict::Valid), "{summary}");
    assert!(commits(&outcome.events) >= COMMITTED_MIN, "{summary}");
    assert!(has_crashed(&outcome.events), "the machine never crashed: {summary}");
}

#[test]
fn a_database_on_ext4_keeps_what_it_committed_through_kills_and_crashes_of_its_machine() {
    // Long enough for each process to be killed.
    keeps_what_it_committed(Workload::Database, Nemesis::Kills, Duration::from_secs(25));
}

#[test]
fn files_on_ext4_that_were_synced_are_there_after_crashes_of_their_machine() {
    keeps_what_it_committed(Workload::Filesystem, Nemesis::KillClient, Duration::from_secs(8));
}
