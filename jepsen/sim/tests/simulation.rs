//! Seeds of the simulation, and bugs that it must find.

use std::time::Duration;

use tidewater_chunkserver::budget::Work;
use tidewater_sim::{
    CodingCoverage, Coverage, Decisions, DirectCoverage, Mutant, RunPlan, Stalls, World, run,
    run_world,
};

fn minutes(minutes: u64) -> Duration {
    Duration::from_mins(minutes)
}

fn must_pass(seed: u64, simulated: Duration) -> (Coverage, Decisions) {
    let plan = RunPlan { seed, simulated, mutant: None };
    let mut world = World::new(seed, None, false);
    match run_world(&mut world, simulated) {
        Ok(tally) => {
            println!("seed {seed}: {tally}; {}", world.decisions());
            let seconds = simulated.as_secs();
            assert!(tally.operations > 3 * seconds, "seed {seed}: too few operations");
            assert!(tally.faults * 100 > seconds, "seed {seed}: too few faults");
            assert!(tally.tier_moves * 10 > seconds, "seed {seed}: too few tier moves");
            assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
            (world.coverage().clone(), world.decisions())
        }
        Err(failure) => panic!("{failure}\nagain: {}", plan.command()),
    }
}

#[test]
fn a_seed_gives_the_same_trace_twice_byte_for_byte() {
    let trace = |seed| {
        let mut world = World::new(seed, None, true);
        let outcome = run_world(&mut world, minutes(3));
        outcome.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        world.trace().lines().to_owned()
    };
    let first = trace(1);
    let second = trace(1);
    assert!(first.lines().count() > 10_000, "{} lines are no trace", first.lines().count());
    let differs = first.lines().zip(second.lines()).position(|(a, b)| a != b);
    if let Some(line) = differs {
        let of = |trace: &str| trace.lines().nth(line).map(str::to_owned);
        panic!("line {line} differs:\n{:?}\n{:?}", of(&first), of(&second));
    }
    assert_eq!(first.len(), second.len());
    assert_ne!(first, trace(2), "another seed is another run");
}

#[test]
fn fixed_seeds_pass_every_checker() {
    let mut coverage = Coverage::default();
    let mut handovers = 0;
    let mut follows = 0;
    let mut copies = 0;
    for seed in 1..=8 {
        let (covered, decisions) = must_pass(seed, minutes(15));
        coverage.merge(&covered);
        handovers += decisions.handovers - decisions.follows;
        follows += decisions.follows;
        copies += decisions.copies;
    }
    assert!(
        handovers >= 16 && follows >= 4 && copies >= 16,
        "the planner made {handovers} handovers for load, {follows} to a client, {copies} copies"
    );
    println!("{coverage}");
    assert!(coverage.done >= 16 && coverage.rolled_back >= 16, "{coverage}");
    assert!(coverage.missing().is_empty(), "not exercised: {:?}", coverage.missing());
}

/// `make jepsen` chooses a fresh seed. The offset keeps the default apart from the fixed seeds above.
#[test]
fn chosen_seeds_pass_every_checker() {
    let first = tidewater_proto::testing::seed() % (1 << 48) + 100;
    for seed in first..first + 4 {
        must_pass(seed, minutes(15));
    }
}

/// Adds the seed's stall to `stalls`, and returns its number of recoveries from one member.
fn must_pass_with_lasting_faults(seed: u64, stalls: &mut Stalls) -> u64 {
    let plan = RunPlan { seed, simulated: Duration::ZERO, mutant: None };
    let mut world = World::with_lasting_faults(seed, None, false);
    let outcome = run_world(&mut world, plan.simulated);
    let faults = world.lasting_faults();
    let tally =
        outcome.unwrap_or_else(|e| panic!("{faults}: {e}\nagain: {}", plan.lasting_command()));
    assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
    stalls.add(&world);
    world.recoveries()
}

/// Any change of timing gives a seed other faults, so the test continues until it has covered enough.
#[test]
fn the_volume_is_served_while_faults_last() {
    let mut stalls = Stalls::default();
    let mut recoveries = 0;
    for seed in 1..=SEEDS {
        recoveries += must_pass_with_lasting_faults(seed, &mut stalls);
        if stalls.count() >= 6 && recoveries > 0 {
            return;
        }
    }
    panic!("too little is exercised: {recoveries} recoveries; {stalls}");
}

#[test]
#[ignore = "a long search; `make jepsen` runs it"]
fn fresh_seeds_are_served_while_faults_last() {
    let first = tidewater_proto::testing::seed() % (1 << 48) + 100;
    let mut stalls = Stalls::default();
    for seed in first..first + 200 {
        must_pass_with_lasting_faults(seed, &mut stalls);
    }
    println!("{stalls}");
    // The time is simulated, so this bound does not depend on the machine.
    assert!(stalls.percentile(90) <= Duration::from_secs(5), "{stalls}");
}

/// Runs seeds from `first` on until they have injected `wanted` faults.
fn must_pass_on_two_hosts(first: u64, lasts: bool, wanted: u64) {
    let flags = if lasts { "--lasting" } else { "--minutes 4" };
    let mut faults = 0;
    let mut seed = first;
    while faults < wanted {
        let mut world = World::with_two_hosts(seed, lasts, false);
        let tally = run_world(&mut world, Duration::from_mins(4))
            .unwrap_or_else(|e| panic!("{e}\nagain: --seed {seed} --two-hosts {flags}"));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        faults += tally.faults;
        seed += 1;
    }
}

#[test]
fn two_hosts_and_a_witness_lose_no_write_and_resume_in_time() {
    must_pass_on_two_hosts(1, false, 10);
    must_pass_on_two_hosts(1, true, 4);
}

#[test]
#[ignore = "a long search; `make jepsen` runs it"]
fn fresh_seeds_pass_on_two_hosts() {
    let first = tidewater_proto::testing::seed() % (1 << 48) + 100;
    must_pass_on_two_hosts(first, false, 500);
    must_pass_on_two_hosts(first, true, 50);
}

fn must_pass_with_lasting_disk_faults(seed: u64) -> String {
    let mut world = World::with_lasting_faults(seed, None, false);
    world.sicken_disks();
    let outcome = run_world(&mut world, Duration::ZERO);
    let faults = world.lasting_faults();
    let tally = outcome
        .unwrap_or_else(|e| panic!("{faults}: {e}\nagain: --seed {seed} --lasting --sick-disks"));
    assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
    faults
}

#[test]
fn the_volume_is_served_while_a_disk_is_slow_paused_or_dead() {
    let mut untried = vec!["DevicePauses", "DeviceStaysSick", "SlowDisks"];
    for seed in 1..=SEEDS {
        let faults = must_pass_with_lasting_disk_faults(seed);
        untried.retain(|kind| !faults.contains(kind));
        if untried.is_empty() {
            return;
        }
    }
    panic!("no seed has drawn {untried:?}");
}

#[test]
#[ignore = "a long search; `make jepsen` runs it"]
fn fresh_seeds_are_served_while_disk_faults_last() {
    let first = tidewater_proto::testing::seed() % (1 << 48) + 100;
    for seed in first..first + 50 {
        must_pass_with_lasting_disk_faults(seed);
    }
}

/// Adds the seed's times to `stalls`, and returns its faults.
fn must_pass_with_sick_hosts(seed: u64, stalls: &mut Stalls) -> String {
    let mut world = World::with_lasting_faults(seed, None, false);
    world.sicken_hosts();
    let outcome = run_world(&mut world, Duration::ZERO);
    let faults = world.lasting_faults();
    let tally = outcome
        .unwrap_or_else(|e| panic!("{faults}: {e}\nagain: --seed {seed} --lasting --sick-hosts"));
    assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
    stalls.add(&world);
    faults
}

#[test]
fn the_volume_is_served_while_hosts_are_sick_and_attached_afterwards() {
    let mut untried = vec![
        "SlowSyncs",
        "Starved(Meta",
        "Starved(Server",
        "Starved(Client",
        "ClockJumps",
        "leaves the set without a member",
        "OverwritesFail",
        "Corrupts",
    ];
    let mut stalls = Stalls::default();
    for seed in 1..=200 {
        let faults = must_pass_with_sick_hosts(seed, &mut stalls);
        untried.retain(|kind| !faults.contains(kind));
        if untried.is_empty() {
            return;
        }
    }
    panic!("no seed has drawn {untried:?}");
}

#[test]
fn a_set_recovers_without_a_sick_member_that_blocks_its_activation() {
    let faults = must_pass_with_sick_hosts(508, &mut Stalls::default());
    assert!(faults.contains("OverwritesFail") && faults.contains("Starved(Server"), "{faults}");
}

#[test]
#[ignore = "a long search; `make jepsen` runs it"]
fn fresh_seeds_are_served_while_hosts_are_sick() {
    let first = tidewater_proto::testing::seed() % (1 << 48) + 100;
    let mut stalls = Stalls::default();
    for seed in first..first + 200 {
        must_pass_with_sick_hosts(seed, &mut stalls);
    }
    println!("{stalls}");
}

#[test]
fn full_host_disks_lose_no_write() {
    for seed in 1..=6 {
        let mut world = World::new(seed, None, false);
        world.fill_disks();
        let tally = run_world(&mut world, minutes(4))
            .unwrap_or_else(|failure| panic!("seed {seed} with --full-disks: {failure}"));
        println!("seed {seed}: {tally}");
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
    }
}

#[test]
fn snapshots_stay_consistent_under_faults() {
    for seed in 1..=2 {
        let plan = RunPlan { seed, simulated: minutes(6), mutant: None };
        let mut world = World::new(seed, None, false);
        world.take_snapshots();
        let outcome = run_world(&mut world, plan.simulated);
        let tally =
            outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} --snapshots", plan.command()));
        println!("seed {seed}: {} snapshots, {tally}", world.snapshots_verified());
        assert!(world.snapshots_verified() >= 10, "seed {seed}: too few snapshots");
    }
}

#[test]
fn snapshots_keep_overwritten_chunks_under_faults() {
    for (seed, codes) in [(1, false), (2, false), (3, true)] {
        let plan = RunPlan { seed, simulated: minutes(3), mutant: None };
        let mut world = if codes { World::with_coding } else { World::new }(seed, None, false);
        let flags = if codes { "--overwrites --erasure" } else { "--overwrites" };
        world.overwrite_chunks();
        let outcome = run_world(&mut world, plan.simulated);
        outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} {flags}", plan.command()));
        let (copies, verified) = world.overwrites_covered();
        println!("seed {seed}: {copies} copies sent, {verified} chunks verified");
        assert!(copies >= 4 && verified >= 8, "seed {seed}: too little is exercised");
    }
}

#[test]
fn broken_links_lose_nothing_and_stuck_requests_are_reported() {
    let mut verified = 0;
    for seed in 1..=4 {
        let plan = RunPlan { seed, simulated: minutes(4), mutant: None };
        let mut world = World::new(seed, None, false);
        world.break_links();
        let outcome = run_world(&mut world, plan.simulated);
        let tally = outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} --links", plan.command()));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        verified += world.stuck_requests_verified();
    }
    assert!(verified > 0, "no request waited for 10 s");
}

#[test]
fn low_bandwidth_links_lose_no_data() {
    for seed in 1..=2 {
        let plan = RunPlan { seed, simulated: minutes(3), mutant: None };
        let mut world = World::new(seed, None, false);
        world.narrow_links();
        let outcome = run_world(&mut world, plan.simulated);
        let tally =
            outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} --narrow-links", plan.command()));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        // A chunk image takes at least 16 bursts.
        assert!(world.bursts() > 64, "seed {seed}: only {} bursts", world.bursts());
    }
}

/// Six consecutive seeds cover each choice of links, with the primaries spread and on one server.
#[test]
fn saturated_links_cause_no_removal_of_live_members() {
    let first = tidewater_proto::testing::seed() % (1 << 48);
    let fails = |&seed: &u64| {
        let outcome = tidewater_sim::saturate_links(seed);
        println!("seed {seed}: {}", outcome.clone().unwrap_or_else(|failure| failure.to_string()));
        outcome.is_err()
    };
    let failed: Vec<_> = (first..first + 6).filter(fails).collect();
    assert!(failed.is_empty(), "seeds {failed:?} failed");
}

#[test]
fn stuck_volumes_do_not_stall_a_healthy_volume() {
    let first = tidewater_proto::testing::seed() % (1 << 48);
    for seed in first..first + 4 {
        let outcome = tidewater_sim::block_volumes(seed);
        println!(
            "seed {seed}: {}",
            outcome.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"))
        );
    }
}

/// With this seed, a saturated link delays a new primary's log entry beyond the activation timeout.
#[test]
fn a_new_primary_is_not_replaced_while_it_waits_for_a_link() {
    tidewater_sim::saturate_links(3_605_720_509).unwrap_or_else(|failure| panic!("{failure}"));
}

/// A block is inherited only once, so the runs are many and short. Every fourth also encodes the volume, and every
/// fifth takes snapshots.
#[test]
fn clones_stay_linearizable_while_inherited_chunks_are_replaced() {
    let mut replacements = 0;
    let mut partial = 0;
    let mut snapshots = 0;
    for seed in 1..=36 {
        let plan = RunPlan { seed, simulated: Duration::from_secs(15), mutant: None };
        let codes = seed % 4 == 0;
        let mut world = if codes { World::with_coding } else { World::new }(seed, None, false);
        let mut flags = if codes { "--clone --erasure" } else { "--clone" }.to_owned();
        if seed % 5 == 0 {
            world.take_snapshots();
            flags += " --snapshots";
        }
        world.start_as_clone();
        let outcome = run_world(&mut world, plan.simulated);
        let tally = outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} {flags}", plan.command()));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        replacements += world.clone_replacements();
        partial += world.partly_inherited_chunks();
        snapshots += world.snapshots_verified();
    }
    assert!(replacements >= 24, "only {replacements} requests replaced inherited chunks");
    assert!(partial >= 36, "only {partial} chunks stayed partly inherited");
    assert!(snapshots >= 3, "only {snapshots} snapshots of clones were verified");
}

/// Runs seeds from `first` on until they have made `wanted` direct reads, and have covered every situation. Of three
/// consecutive seeds, one takes snapshots and one runs on a clone.
fn must_pass_with_direct_reads(first: u64, wanted: u64) {
    let mut coverage = DirectCoverage::default();
    for seed in first..first + SEEDS {
        let plan = RunPlan { seed, simulated: minutes(1), mutant: None };
        let mut world = World::with_direct_reads(seed, None, false);
        let mut flags = "--direct-reads".to_owned();
        if seed % 3 == 2 {
            world.take_snapshots();
            flags += " --snapshots";
        } else if seed % 3 == 0 {
            world.start_as_clone();
            flags += " --clone";
        }
        let outcome = run_world(&mut world, plan.simulated);
        let tally = outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} {flags}", plan.command()));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        println!("seed {seed}: {:?}", world.direct_coverage());
        coverage += world.direct_coverage();
        if seed >= first + 2 && coverage.accepted >= wanted && coverage.is_complete() {
            return;
        }
    }
    panic!("too little is exercised: {coverage:?}");
}

#[test]
fn direct_reads_return_no_stale_foreign_or_corrupt_data() {
    must_pass_with_direct_reads(1, 5_000);
}

#[test]
#[ignore = "a long search; `make jepsen` runs it"]
fn fresh_seeds_pass_with_direct_reads() {
    must_pass_with_direct_reads(tidewater_proto::testing::seed() % (1 << 48) + 100, 40_000);
}

#[test]
fn take_overs_that_wait_for_no_segment_stay_linearizable() {
    let mut taken_over = 0;
    for seed in 1..=4 {
        let plan = RunPlan { seed, simulated: minutes(1), mutant: None };
        let mut world = World::with_direct_reads(seed, None, false);
        let mut flags = "--direct-reads --early-attaches".to_owned();
        world.attach_early();
        if seed % 2 == 0 {
            world.start_as_clone();
            flags += " --clone";
        }
        let outcome = run_world(&mut world, plan.simulated);
        let tally = outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} {flags}", plan.command()));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        taken_over += tally.attached - 1;
    }
    assert!(taken_over >= 4, "only {taken_over} take-overs");
}

#[test]
fn no_volume_starves_or_loses_its_share() {
    for seed in 1..=6 {
        tidewater_sim::compete(seed, true)
            .unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    }
}

#[test]
fn transient_disk_errors_lose_no_data() {
    let mut recovered = 0;
    for seed in 1..=4 {
        let plan = RunPlan { seed, simulated: minutes(6), mutant: None };
        let mut world = World::new(seed, None, false);
        world.sicken_disks();
        let outcome = run_world(&mut world, plan.simulated);
        let tally =
            outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} --sick-disks", plan.command()));
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        recovered += tally.recovered_devices;
    }
    assert!(recovered >= 8, "only {recovered} devices failed and returned");
}

#[test]
#[ignore = "a planted bug; `make mutants` runs it"]
fn a_server_that_ignores_weights_is_found() {
    let failure = (1..=6).find_map(|seed| tidewater_sim::compete(seed, false).err());
    assert!(failure.as_ref().is_some_and(|f| f.what.starts_with("INV-FAIR: ")), "{failure:?}");
}

/// Consecutive seeds use 2+2, 3+2 and 4+2.
fn must_pass_with_coding(
    seeds: std::ops::Range<u64>,
    length: u64,
    snapshots: bool,
) -> CodingCoverage {
    let mut coverage = CodingCoverage::default();
    for seed in seeds {
        let plan = RunPlan { seed, simulated: minutes(length), mutant: None };
        let mut world = World::with_coding(seed, None, false);
        if snapshots {
            world.take_snapshots();
        }
        let flags = if snapshots { "--erasure --snapshots" } else { "--erasure" };
        let outcome = run_world(&mut world, plan.simulated);
        let tally = outcome.unwrap_or_else(|e| panic!("{e}\nagain: {} {flags}", plan.command()));
        println!("seed {seed}: {tally}\n{}", world.coding_coverage());
        assert_eq!(tally.undecided, 0, "seed {seed}: the checkers gave up");
        assert!(!snapshots || world.snapshots_verified() >= 3, "seed {seed}: too few snapshots");
        coverage.merge(world.coding_coverage());
    }
    coverage
}

#[test]
fn coded_data_stays_linearizable_under_faults() {
    let coverage = must_pass_with_coding(5..10, 3, false);
    assert!(coverage.bases_built() >= 60, "{coverage}");
    assert!(coverage.missing().is_empty(), "not exercised: {:?}", coverage.missing());
}

#[test]
fn snapshots_of_coded_data_stay_consistent_under_faults() {
    let coverage = must_pass_with_coding(7..9, 2, true);
    assert!(coverage.bases_built() >= 10, "{coverage}");
}

#[test]
fn a_seed_with_coding_gives_the_same_trace_twice() {
    let trace = || {
        let mut world = World::with_coding(2, None, true);
        run_world(&mut world, minutes(1)).unwrap_or_else(|failure| panic!("{failure}"));
        assert!(world.coding_coverage().bases_built() > 0, "nothing was coded");
        world.trace().lines().to_owned()
    };
    assert!(trace() == trace(), "the traces differ");
}

#[test]
fn no_background_work_starves_and_repair_keeps_its_minimum() {
    let mut refused = [Duration::ZERO; 5];
    for seed in 1..=32 {
        let outcome = tidewater_sim::saturate_budgets(seed, minutes(3), None);
        let waited = outcome.unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
        refused.iter_mut().zip(waited).for_each(|(sum, waited)| *sum += waited);
    }
    assert!(refused.iter().all(|&sum| sum > minutes(10)), "too little contention: {refused:?}");
}

#[test]
#[ignore = "a planted bug; `make mutants` runs it"]
fn background_work_without_a_minimum_is_found() {
    for work in Work::ALL {
        let is_found = |seed| {
            let outcome = tidewater_sim::saturate_budgets(seed, minutes(3), Some(work));
            outcome.is_err_and(|failure| failure.what.contains(&format!("{work:?} on shard")))
        };
        assert!((1..=SEEDS).any(is_found), "{work:?}");
    }
}

/// Seeds in which a planted bug has to be found.
const SEEDS: u64 = 48;

/// Asserts that some seed fails with a message containing `expected`. Starts at `first`, a seed known to find the
/// bug.
fn must_be_found(mutant: Mutant, first: u64, expected: &str) {
    for seed in (first..=SEEDS).chain(1..first) {
        let plan = RunPlan { seed, simulated: minutes(16), mutant: Some(mutant) };
        let Err(failure) = run(&plan) else { continue };
        let what: String = failure.to_string().chars().take(600).collect();
        println!("seed {seed}, {mutant:?}: {what}");
        if failure.what.contains(expected) {
            return;
        }
    }
    panic!("{mutant:?} is not found in {SEEDS} seeds as {expected}");
}

#[test]
#[ignore = "a planted bug; `make mutants` runs it"]
fn fragments_that_a_purge_leaves_behind_are_found() {
    let is_found = |seed| {
        let plan = RunPlan { seed, simulated: minutes(1), mutant: Some(Mutant::UnpurgedFragments) };
        run(&plan).is_err_and(|failure| failure.what.contains("remains at"))
    };
    assert!((1..=SEEDS).any(is_found));
}

macro_rules! planted {
    ($($test:ident: $mutant:ident, $first:literal, $expected:literal;)*) => {
        $(#[test]
        #[ignore = "a planted bug; `make mutants` runs it"]
        fn $test() {
            must_be_found(Mutant::$mutant, $first, $expected);
        })*
    };
}

planted!(
    disks_that_acknowledge_syncs_without_doing_them_are_found: LyingDisks, 9, "sound disks";
    leases_that_nobody_gave_are_found: ForgedLease, 4, "INV-EPOCH: ";
    an_entry_changed_on_its_way_to_one_member_is_found: AlteredEntry, 21, "INV-LOG: ";
    a_lease_clock_at_half_the_rate_is_found: SlowClock, 7, "INV-EPOCH: ";
    a_primary_that_serves_on_after_a_restart_is_found: ReusedRun, 1, "INV-EPOCH: ";
    requests_whose_token_nobody_checks_are_found: UncheckedToken, 6, "fenced: ";
    an_activation_that_skips_the_longest_tail_is_found: SkippedTail, 19, "linearizable: ";
    a_recovery_that_ends_at_a_corrupt_entry_is_found: EndAtRot, 2, "INV-ACK: ";
    bytes_whose_checksums_nobody_checks_are_found: UncheckedSums, 1, "linearizable: ";
    an_operation_with_a_number_per_try_is_found: NumberPerTry, 8, "linearizable: ";
    a_source_retired_without_verification_is_found: ForgedCertificate, 1, "is unverified";
    a_migration_that_no_leader_resumes_is_found: ForgottenMigration, 4, "migration does not end";
    verification_finds_a_chunk_altered_during_the_copy: AlteredCopy, 1, "block 128 of chunk";
    a_cut_that_holds_no_writes_is_found: UnheldWrites, 1, "INV-SNAP: ";
    a_base_retired_while_chunks_refer_to_it_is_found: EarlyRetirement, 1, "is retired while";
    a_replacement_swapped_in_before_it_is_built_is_found: EarlySwap, 1, "is lost without a fault";
    a_stall_for_lack_of_probes_is_found: NoProbes, 1, "stalls for";
    an_eviction_for_lack_of_probes_is_found: NoProbes, 1, "evicts the sound";
    a_write_acknowledged_during_a_recovery_is_found: UnflaggedRecovery, 1, "INV-FLOOR: ";
    a_recovery_from_an_older_directory_is_found: UnreportedStaleness, 1, "is not current";
    a_lease_clock_that_stops_in_a_pause_is_found: StoppedLeaseClock, 1, "INV-FENCE: a direct read";
    a_direct_read_of_a_reused_slot_is_found: UnreportedReleases, 1, "INV-LOCATION: ";
    a_direct_read_of_an_overwritten_block_is_found: StaleLocations, 1, "linearizable: ";
);
