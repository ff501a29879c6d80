//! Runs seeds of the simulation.

use std::{
    path::PathBuf,
    process::ExitCode,
    sync::{
        Mutex,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use clap::Parser;
use tidewater_sim::{Mutant, RunPlan, Stalls, World, run_world, saturate_links};

/// Simulates a Tidewater cluster under faults; one seed decides everything.
#[derive(Debug, Parser)]
#[command(version)]
#[expect(clippy::struct_excessive_bools, reason = "command-line flags")]
struct Args {
    /// Seed of the first run.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of consecutive seeds to run.
    #[arg(long, default_value_t = 1)]
    seeds: u64,
    /// Number of seeds to run in parallel.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=256))]
    jobs: u64,
    /// Simulated hours of each run.
    #[arg(long, default_value_t = 1.0, conflicts_with = "minutes")]
    hours: f64,
    /// Simulated minutes of each run.
    #[arg(long)]
    minutes: Option<f64>,
    /// Inject a deliberate bug that the checks should detect.
    #[arg(long)]
    mutant: Option<Mutant>,
    /// Make devices fail or hang for a while, instead of the other faults.
    #[arg(long)]
    sick_disks: bool,
    /// Also take snapshots under a chain of dependent writes.
    #[arg(long)]
    snapshots: bool,
    /// Like --snapshots, and also overwrite whole chunks.
    #[arg(long, conflicts_with_all = ["clone", "lasting", "saturation"])]
    overwrites: bool,
    /// Start the volume as a clone, and aim faults at the replacement of its inherited chunks.
    #[arg(long)]
    clone: bool,
    /// Also encode and thaw the volume, on five to seven servers.
    #[arg(long)]
    erasure: bool,
    /// Let two exclusive clients read directly from the disks, with take-overs, pauses and corruption during the reads.
    #[arg(long, conflicts_with_all = ["erasure", "lasting", "two_hosts", "saturation", "full_disks", "sick_disks"])]
    direct_reads: bool,
    /// Let an attach return before every segment's primary has acknowledged the new fencing token.
    #[arg(long)]
    early_attaches: bool,
    /// Also let another program fill the servers' file systems.
    #[arg(long)]
    full_disks: bool,
    /// Also break links for one client or for large frames, and check that stuck requests are reported.
    #[arg(long)]
    links: bool,
    /// Also limit each server's link to between 20 and 100 Mbit/s.
    #[arg(long)]
    narrow_links: bool,
    /// Run one phase in which faults stay and progress is required, instead of rounds of faults that heal. They are
    /// faults of the network, unless --sick-disks or --sick-hosts is given.
    #[arg(long, conflicts_with_all = [
        "hours", "minutes", "snapshots", "clone", "erasure", "full_disks", "links", "narrow_links",
    ])]
    lasting: bool,
    /// With --lasting: slow syncs on meta nodes, starved processes, wrong clocks, a second failure during a recovery,
    /// ENOSPC on overwrites and corrupt packets, alone and in pairs. I/O and attaches must resume after them.
    #[arg(long, requires = "lasting", conflicts_with_all = ["sick_disks", "two_hosts"])]
    sick_hosts: bool,
    /// Simulate two storage hosts and a witness, with a volume of two replicas.
    #[arg(long, conflicts_with_all = ["mutant", "erasure", "saturation", "clone", "full_disks"])]
    two_hosts: bool,
    /// Saturate the links of four servers and cut the power of one, instead of any other faults.
    #[arg(long, conflicts_with_all = [
        "hours", "minutes", "sick_disks", "snapshots", "clone", "erasure", "full_disks", "links", "narrow_links",
        "lasting", "mutant", "trace",
    ])]
    saturation: bool,
    /// Write every event to this file (single seed only).
    #[arg(long, conflicts_with = "seeds")]
    trace: Option<PathBuf>,
}

/// Totals over several seeds.
#[derive(Clone, Copy, Debug, Default)]
struct Sum {
    hours: f64,
    operations: u64,
    faults: u64,
    failed: u64,
}

/// Runs one seed with saturated links, and prints its result.
fn run_saturated(seed: u64) -> Sum {
    let outcome = saturate_links(seed);
    let failed = u64::from(outcome.is_err());
    println!("seed {seed}: {}", outcome.unwrap_or_else(|failure| format!("FAILED {failure}")));
    Sum { failed, ..Sum::default() }
}

/// Runs one seed and prints its result.
fn run_seed(plan: &RunPlan, args: &Args, stalls: &Mutex<Stalls>) -> anyhow::Result<Sum> {
    let snapshots = args.snapshots;
    let trace = args.trace.as_deref();
    let build = match (args.erasure, args.lasting) {
        (true, _) => World::with_coding,
        (false, true) => World::with_lasting_faults,
        (false, false) if args.direct_reads => World::with_direct_reads,
        (false, false) => World::new,
    };
    let begun = Instant::now();
    let mut world = if args.two_hosts {
        World::with_two_hosts(plan.seed, args.lasting, trace.is_some())
    } else {
        build(plan.seed, plan.mutant, trace.is_some())
    };
    if args.sick_disks {
        world.sicken_disks();
    }
    if args.sick_hosts {
        world.sicken_hosts();
    }
    if args.early_attaches {
        world.attach_early();
    }
    if snapshots {
        world.take_snapshots();
    }
    if args.overwrites {
        world.overwrite_chunks();
    }
    if args.links {
        world.break_links();
    }
    if args.narrow_links {
        world.narrow_links();
    }
    if args.clone {
        world.start_as_clone();
    }
    if args.full_disks {
        world.fill_disks();
    }
    let outcome = run_world(&mut world, plan.simulated);
    if let Some(path) = trace {
        std::fs::write(path, world.trace().lines())?;
    }
    let took = begun.elapsed();
    let hours = world.elapsed().as_secs_f64() / 3_600.0;
    let tally = world.tally();
    // An inconclusive verdict counts as a failure.
    let failed = u64::from(outcome.is_err() || tally.undecided > 0);
    let why = outcome.err().map_or("undecided".to_owned(), |failure| failure.to_string());
    let sick = if args.sick_disks { " --sick-disks" } else { "" };
    let sick = if args.sick_hosts { " --sick-hosts" } else { sick };
    let hosts = if args.two_hosts { " --two-hosts" } else { "" };
    let verdict = if failed == 0 {
        String::new()
    } else if args.lasting {
        format!("\n  FAILED {why}\n  again: {}{sick}{hosts}", plan.lasting_command())
    } else {
        let flag = if snapshots { " --snapshots" } else { "" };
        let flag = if args.overwrites { " --overwrites" } else { flag };
        let erasure = if args.erasure { " --erasure" } else { "" };
        let clone = if args.clone { " --clone" } else { "" };
        let full = if args.full_disks { " --full-disks" } else { "" };
        let links = if args.links { " --links" } else { "" };
        let direct = if args.direct_reads { " --direct-reads" } else { "" };
        let narrow = if args.narrow_links { " --narrow-links" } else { "" };
        format!(
            "\n  FAILED {why}\n  again: {}{flag}{erasure}{clone}{sick}{hosts}{full}{links}{narrow}{direct}",
            plan.command()
        )
    };
    let sum = Sum { hours, operations: tally.operations, faults: tally.faults, failed };
    if args.lasting {
        let stall = world.longest_stall();
        stalls.lock().expect("no worker panics").add(&world);
        let stall =
            stall.map_or("no working majority".to_owned(), |stall| format!("stall {stall:.1?}"));
        let resumed = world.time_to_resume().map(|time| format!(", resumed in {time:.1?}"));
        let resumed = resumed.unwrap_or_default();
        println!(
            "seed {}: {}: {stall}{resumed}, {} recoveries{verdict}",
            plan.seed,
            world.lasting_faults(),
            world.recoveries()
        );
        return Ok(sum);
    }
    let seed = plan.seed;
    let coverage = world.coverage();
    let decisions = world.decisions();
    let scenario = if args.erasure {
        format!("\n  {}", world.coding_coverage())
    } else if args.direct_reads {
        format!("\n  {:?}", world.direct_coverage())
    } else {
        String::new()
    };
    println!(
        "seed {seed}: {hours:.3} h in {took:.1?}\n  {world:?}\n  {tally}, {} recoveries\n  {coverage}; {decisions}{scenario}{verdict}",
        world.recoveries()
    );
    Ok(sum)
}

fn main() -> anyhow::Result<ExitCode> {
    let args = Args::parse();
    let seconds = args.minutes.map_or(args.hours * 3_600.0, |minutes| minutes * 60.0);
    let simulated = Duration::try_from_secs_f64(seconds)?;
    let end = args.seed.saturating_add(args.seeds);
    let next = AtomicU64::new(args.seed);
    let stalls = Mutex::default();
    let work = || -> anyhow::Result<Sum> {
        let mut sum = Sum::default();
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if seed >= end {
                return Ok(sum);
            }
            let plan = RunPlan { seed, simulated, mutant: args.mutant };
            let one = if args.saturation {
                run_saturated(seed)
            } else {
                run_seed(&plan, &args, &stalls)?
            };
            sum = sum.and(one);
        }
    };
    let begun = Instant::now();
    let sums = thread::scope(|scope| {
        let workers: Vec<_> = (0..args.jobs).map(|_| scope.spawn(work)).collect();
        workers.into_iter().map(|w| w.join().expect("failures are caught")).collect::<Vec<_>>()
    });
    let mut all = Sum::default();
    for sum in sums {
        all = all.and(sum?);
    }
    if args.saturation {
        println!("{} failed", all.failed);
    } else {
        println!("{}", all.line(begun.elapsed()));
    }
    if args.lasting {
        println!("{}", stalls.into_inner().expect("no worker panics"));
    }
    Ok(if all.failed > 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

impl Sum {
    fn and(self, other: Self) -> Self {
        Self {
            hours: self.hours + other.hours,
            operations: self.operations + other.operations,
            faults: self.faults + other.faults,
            failed: self.failed + other.failed,
        }
    }

    /// Formats the totals and rates as one line.
    fn line(&self, took: Duration) -> String {
        let rate = self.hours * 3_600.0 / took.as_secs_f64();
        let a_second = self.operations as f64 / (self.hours * 3_600.0);
        let a_minute = self.faults as f64 / (self.hours * 60.0);
        format!(
            "{:.3} h in {took:.1?}, {rate:.0} h an hour; {a_second:.1} operations a simulated second, \
             {a_minute:.1} faults a simulated minute; {} failed",
            self.hours, self.failed
        )
    }
}
