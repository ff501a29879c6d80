//! Short runs on clusters of real processes: the whole way from load and faults to a verdict.

use std::{collections::BTreeSet, time::Duration};

use tidewater_jepsen::{
    checker::{CheckVerdict, Rank},
    disk::can_mount,
    history::{CodedOf, DecisionsOf, DirectReadsOf, Event, Managed, Op, Value, read_json},
    nemesis::{Bite, Nemesis, bites, can_jump},
    report,
    run::{Outcome, RunSpec, run_until},
    workload::Workload,
};
use tidewater_launcher::ScratchDir;

/// Extra time that a run may take on a busy machine to produce the events that a test needs. The run and its checks
/// must fit in the ten minutes that nextest allows.
const OVERTIME: Duration = Duration::from_mins(6);

/// A condition on the history that a run waits for, up to [`OVERTIME`].
type Goal = fn(&[Event]) -> bool;

/// A run of some seconds, and the directory of its files.
fn run_for(workload: Workload, nemesis: Nemesis, seconds: u64) -> (RunSpec, Outcome, ScratchDir) {
    run_over(false, workload, nemesis, seconds, None)
}

fn run_over(
    proxied: bool,
    workload: Workload,
    nemesis: Nemesis,
    seconds: u64,
    goal: Option<Goal>,
) -> (RunSpec, Outcome, ScratchDir) {
    let directory = ScratchDir::create(None).expect("a disk");
    let spec = RunSpec {
        workload,
        nemesis,
        length: Duration::from_secs(seconds),
        seed: tidewater_proto::testing::seed(),
        folder: directory.path().to_path_buf(),
        keep: false,
        proxied,
    };
    // A cluster that has lost its data serves no operations for later faults to hit.
    // Sick hosts need minutes until each kind of fault has had an effect.
    let overtime = if matches!(nemesis, Nemesis::LyingDisks | Nemesis::SickHosts) {
        Duration::ZERO
    } else {
        OVERTIME
    };
    let outcome = run_until(&spec, overtime, |events| goal.is_none_or(|goal| goal(events)))
        .unwrap_or_else(|error| panic!("seed {}: {error:#}", spec.seed));
    (spec, outcome, directory)
}

/// Runs a workload and asserts a valid verdict. A failure prints the summary, including the seed.
fn valid(workload: Workload, nemesis: Nemesis, seconds: u64) -> (Outcome, ScratchDir) {
    valid_until(workload, nemesis, seconds, None)
}

/// Like [`valid`], but the run continues until its history reaches `goal`.
fn valid_until(
    workload: Workload,
    nemesis: Nemesis,
    seconds: u64,
    goal: Option<Goal>,
) -> (Outcome, ScratchDir) {
    let (spec, outcome, directory) = run_over(false, workload, nemesis, seconds, goal);
    let summary = report::summary(&spec, &outcome);
    eprintln!("{summary}");
    assert_eq!(outcome.rank(), Rank::Valid, "{summary}");
    assert!(
        outcome.verdicts.iter().all(|(_, verdict)| *verdict == CheckVerdict::Valid),
        "{summary}"
    );
    (outcome, directory)
}

/// Whether a prerequisite is met. If not, prints the reason for skipping.
fn has(needed: Result<(), String>) -> bool {
    let Err(why) = needed else { return true };
    tidewater_proto::testing::skip(&why);
    false
}

#[test]
fn registers_are_linearizable_while_chunkservers_are_killed() {
    let (outcome, directory) = valid(Workload::Registers, Nemesis::KillChunkserver, 8);
    assert!(outcome.bites.iter().any(Bite::bit), "{:?}", outcome.bites);
    let file = std::fs::File::open(directory.path().join("history.jsonl")).expect("written");
    let events = read_json(std::io::BufReader::new(file)).expect("readable");
    assert_eq!(events, outcome.events, "the file is the history");
    let page = std::fs::read_to_string(directory.path().join("report.html")).expect("written");
    assert!(page.contains("<svg") && page.contains("kill chunkserver-"));
    let judged: BTreeSet<_> = outcome.verdicts.iter().map(|(checker, _)| *checker).collect();
    let of_servers = ["agreed", "alike", "bounded", "led", "logged", "stored"];
    assert!(of_servers.iter().all(|checker| judged.contains(checker)), "{judged:?}");
}

#[test]
fn registers_are_linearizable_through_migrations_and_rollbacks_under_faults() {
    let has_all: Goal = |events| {
        let heals = || events.iter().filter(|event| event.op == Op::Heal);
        let ended =
            |state| heals().any(|e| matches!(&e.value, Value::Text(text) if text.contains(state)));
        let decisions = DecisionsOf::last(events);
        ended("> done") && ended("> rolled-back") && decisions.handovers > 0 && decisions.copies > 0
    };
    let (outcome, _directory) =
        valid_until(Workload::Registers, Nemesis::Migrations, 10, Some(has_all));
    assert!(has_all(&outcome.events), "{:?}", outcome.bites);
    let (moves, faults): (Vec<_>, Vec<_>) =
        outcome.bites.iter().partition(|bite| bite.kind() == "migrate");
    let overlaps =
        |fault: &&Bite| moves.iter().any(|m| m.from < fault.until && fault.from < m.until);
    assert!(faults.iter().any(overlaps), "no fault hit a migration: {:?}", outcome.bites);
}

#[test]
fn registers_are_linearizable_while_they_are_coded_and_thawed_under_faults() {
    let has_thawed: Goal = |events| CodedOf::last(events).thawed_mib >= 8;
    let (outcome, _directory) =
        valid_until(Workload::Registers, Nemesis::Erasure, 10, Some(has_thawed));
    assert!(has_thawed(&outcome.events), "{}", CodedOf::last(&outcome.events));
    assert!(outcome.bites.iter().any(Bite::bit), "{:?}", outcome.bites);
}

#[test]
fn registers_are_linearizable_on_two_hosts_and_a_witness() {
    if has(tidewater_jepsen::net::can_cut()) && has(can_mount()) {
        valid(Workload::Gateway, Nemesis::TwoHosts, 10);
    }
}

#[test]
fn stuck_requests_are_reported_while_links_fail() {
    let has_report: Goal = |events| {
        let mut samples = events.iter().filter(|event| event.op == Op::Health);
        samples
            .any(|event| matches!(&event.value, Value::Text(text) if text.contains("has waited")))
    };
    if has(tidewater_jepsen::net::can_cut()) {
        let (outcome, _directory) =
            valid_until(Workload::Gateway, Nemesis::Links, 35, Some(has_report));
        assert!(has_report(&outcome.events), "{:?}", outcome.bites);
    }
}

#[test]
fn management_commands_match_the_model_while_they_and_servers_are_killed() {
    fn has_variety(events: &[Event]) -> bool {
        let counts = Managed::counts(events);
        counts.len() >= 13
            && counts.contains_key("discard by rollback")
            && counts.contains_key("interrupted")
    }
    // A recorded violation means that all operator threads have exited, so a longer run cannot add operations.
    let is_over: Goal = |events| {
        let is_violation =
            |e: &Event| matches!(&e.value, Value::Text(text) if text.starts_with("violation:"));
        has_variety(events) || events.iter().any(is_violation)
    };
    let (outcome, _directory) =
        valid_until(Workload::Management, Nemesis::Kills, 10, Some(is_over));
    assert!(has_variety(&outcome.events), "{:?}", Managed::counts(&outcome.events));
    assert!(outcome.verdicts.iter().any(|(checker, _)| *checker == "modelled"));
}

/// The faults are brief, so no checker requires the cluster to work around them in time.
#[test]
fn registers_are_linearizable_while_hosts_are_sick() {
    if has(tidewater_jepsen::net::can_cut()) && has(can_mount()) && has(can_jump().map(drop)) {
        let (spec, outcome, _directory) = run_for(Workload::Gateway, Nemesis::SickHosts, 12);
        assert_eq!(outcome.judged(), Rank::Valid, "{}", report::summary(&spec, &outcome));
    }
}

#[test]
fn wall_clock_faults_cause_no_violation() {
    if !has(can_jump().map(drop)) {
        return;
    }
    let (outcome, _directory) = valid(Workload::Gateway, Nemesis::Clocks, 12);
    assert!(outcome.bites.iter().all(|bite| bite.hits > 0), "{:?}", outcome.bites);
}

#[test]
fn proxied_runs_stall_connections_and_report_partitions_as_not_covered() {
    let (spec, outcome, _directory) =
        run_over(true, Workload::Registers, Nemesis::Partitions, 12, None);
    let summary = report::summary(&spec, &outcome);
    eprintln!("{summary}");
    assert_eq!(outcome.rank(), Rank::Valid, "{summary}");
    let stalled = |bite: &Bite| bite.kind() == "stall connections" && bite.bit();
    assert!(outcome.bites.iter().any(stalled), "{summary}");
    assert!(summary.contains("not covered") && summary.contains("cut in two"), "{summary}");
}

#[test]
fn what_was_under_way_at_a_take_over_lands_before_it_or_never() {
    let both_attached: Goal =
        |events| events.iter().filter(|event| event.op == Op::Attach).count() >= 4;
    let (outcome, _directory) =
        valid_until(Workload::Takeover, Nemesis::None, 5, Some(both_attached));
    let attaches = outcome.events.iter().filter(|event| event.op == Op::Attach).count();
    // Two events for each of three attaches: one per client and one for the final reads.
    assert!(attaches >= 6, "{attaches}");
}

#[test]
fn direct_reads_are_linearizable_through_pauses_and_take_overs() {
    if !tidewater_proto::testing::has_io_uring() {
        return;
    }
    let has_both: Goal = |events| {
        // Two events each for the gateway, the client that takes over from it, and the gateway again.
        let attaches = events.iter().filter(|event| event.op == Op::Attach).count();
        attaches >= 6 && DirectReadsOf::last(events).reads >= 500
    };
    if has(can_mount()) {
        let (outcome, _directory) =
            valid_until(Workload::Handover, Nemesis::DirectReads, 8, Some(has_both));
        assert!(has_both(&outcome.events), "{}", DirectReadsOf::last(&outcome.events));
    }
}

#[test]
fn acknowledged_writes_survive_power_cuts_of_all_servers() {
    if !has(can_mount()) {
        return;
    }
    let (outcome, _directory) = valid(Workload::Registers, Nemesis::PowerCutAll, 8);
    assert!(outcome.bites.iter().any(Bite::bit), "{:?}", outcome.bites);
}

#[test]
fn flushed_writes_survive_power_cuts_of_all_servers() {
    if !has(can_mount()) {
        return;
    }
    let (outcome, _directory) = valid(Workload::Flush, Nemesis::PowerCutAll, 8);
    assert!(outcome.bites.iter().any(Bite::bit), "{:?}", outcome.bites);
    assert!(outcome.verdicts.iter().any(|(checker, _)| *checker == "flushed"));
}

#[test]
fn meta_nodes_survive_read_errors_during_a_start() {
    let has_hit: Goal = |events| {
        let is_read_error = |bite: &&Bite| bite.fault.starts_with("EIO on read at meta");
        bites(events).iter().filter(is_read_error).any(|bite| bite.hits > 0)
    };
    if has(can_mount()) {
        let (outcome, _directory) =
            valid_until(Workload::Registers, Nemesis::WrongRows, 8, Some(has_hit));
        assert!(has_hit(&outcome.events), "{:?}", outcome.bites);
    }
}

#[test]
fn power_cuts_expose_disks_that_ignore_syncs() {
    if !has(can_mount()) {
        return;
    }
    let (spec, outcome, _directory) = run_for(Workload::Registers, Nemesis::LyingDisks, 6);
    let summary = report::summary(&spec, &outcome);
    // A progress violation alone would not prove that the data loss was detected.
    let shows = |(checker, verdict): &(&str, CheckVerdict)| {
        *checker != "progress" && verdict.rank() == Rank::Invalid
    };
    assert!(outcome.verdicts.iter().any(shows), "{summary}");
    let page = report::html(&spec, &outcome);
    for part in [
        "class=\"fault\"",
        "class=\"copies\"",
        "class=\"rate\"",
        "power cut, nothing kept",
        "INVALID\n",
    ] {
        assert!(page.contains(part), "no {part} in the report");
    }
}

#[test]
fn two_gateways_that_share_a_volume_serve_one_linearizable_volume_while_they_are_killed() {
    let (outcome, _directory) = valid(Workload::Gateways, Nemesis::KillGateway, 8);
    assert!(outcome.bites.iter().any(Bite::bit), "{:?}", outcome.bites);
}

#[test]
fn in_flight_writes_of_a_killed_client_apply_at_most_once() {
    let has_died: Goal = |events| {
        events.iter().filter_map(|event| event.error.as_deref()).any(|e| e.contains("the client"))
    };
    let (outcome, _directory) =
        valid_until(Workload::Shared, Nemesis::KillClient, 8, Some(has_died));
    // The interrupted operation may be a read or a write.
    assert!(has_died(&outcome.events), "no client died mid-operation: {:?}", outcome.bites);
}
