//! Deterministic simulation: runs a cluster of production code on one thread in virtual time, driven by a
//! single seed.
//!
//! The production code under test is [`Shard`](tidewater_chunkserver::shard::Shard) with its replicas,
//! journal, catalog, destaging and recovery; the metadata state machine, placement, failure detection and
//! repair ([`tidewater_meta::sim`]); and the client's session, with its routes, retries, connections, probes
//! and heartbeats. Everything around them is simulated.
//!
//! | module | purpose |
//! | --- | --- |
//! | `random`, `queue`, `clock` | seeded random numbers, virtual time, drifting lease clocks |
//! | `disk` | disks with fault injection |
//! | `net` | connections, partitions, and lost, duplicated or delayed frames |
//! | `filters` | firewalls, packet loss and corruption |
//! | `bandwidth` | links of finite bandwidth |
//! | `server`, `meta`, `client` | drivers for the production code of each role |
//! | `shards` | the production stores and shards, shared with `sharing` and `saturation` |
//! | `machines` | the runtime of the clients' sessions |
//! | `client_links`, `client_calls` | the sessions' connections to servers, and their calls to meta |
//! | `probes` | a model of the servers' probes |
//! | `application` | the client workload |
//! | `nemesis` | random faults |
//! | `lasting` | faults that stay, and the INV-REACH checker |
//! | `recovery` | the checks of recoveries from one member, including INV-FLOOR |
//! | `full_disk` | host file systems that another program fills |
//! | `links` | links that fail for one client or for large frames, and the check of stuck requests |
//! | `migration` | migrations, faults aimed at their states, and the INV-MIG checker |
//! | `planner` | a skewed load on which the production planner hands over and copies segments |
//! | `snapshot` | snapshots under a chain of dependent writes, and the INV-SNAP checker |
//! | `overwrites` | overwrites of whole chunks beside those snapshots |
//! | `clone` | inherited chunks, and faults aimed at their replacement |
//! | `direct` | direct reads of the servers' disks, faults aimed at them, and the INV-LOCATION checker |
//! | `erasure` | encoding and thawing, faults aimed at bases, and the INV-CODED checker |
//! | `sharing` | volumes that compete for one device, and the INV-FAIR checker |
//! | `saturation` | volumes that saturate the links of unequal servers, and the INV-LOAD checker |
//! | `background` | saturated background budgets, and the INV-BACKGROUND checker |
//! | `sick_disks` | devices that fail or hang for a while |
//! | `starvation` | processes that lack CPU time |
//! | `check` | invariant checks |
//! | `history`, `content` | operation history for the checkers, register encoding |
//! | `mutant` | deliberate bugs that the checks must detect |
//! | `world` | overall state and the event loop |
//!
//! `tidewater-sim --seed K --hours H` runs one seed. A failure prints the command that repeats it.

// Values and tokens stay far below 2^63.
#![allow(clippy::cast_possible_wrap)]
// Event handlers take their event by value and spell out each outcome as a match arm.
#![allow(clippy::single_match_else, clippy::needless_pass_by_value, clippy::match_same_arms)]
#![allow(clippy::redundant_closure_for_method_calls, clippy::naive_bytecount)]

mod application;
mod background;
mod bandwidth;
mod check;
mod client;
mod client_calls;
mod client_links;
mod clock;
mod clone;
mod content;
mod direct;
mod disk;
mod erasure;
mod filters;
mod full_disk;
mod history;
mod lasting;
mod links;
mod machines;
mod meta;
mod migration;
mod mutant;
mod nemesis;
mod net;
mod overwrites;
mod planner;
mod probes;
mod queue;
mod random;
mod recovery;
mod saturation;
mod server;
mod settings;
mod shards;
mod sharing;
mod sick_disks;
mod snapshot;
mod starvation;
mod tiering;
mod trace;
mod world;

use std::{
    fmt,
    net::SocketAddr,
    panic::{AssertUnwindSafe, catch_unwind},
    time::Duration,
};

pub use background::saturate_budgets;
pub use content::Layout;
pub use direct::DirectCoverage;
pub use erasure::CodingCoverage;
pub use lasting::Stalls;
pub use migration::Coverage;
pub use mutant::Mutant;
pub use planner::Decisions;
pub use saturation::{block_volumes, saturate_links};
pub use settings::Settings;
pub use sharing::compete;
use tidewater_proto::ids::ServerId;
pub use trace::Trace;
pub use world::World;

/// Id of the simulated cluster.
const CLUSTER: &str = "simulated";

/// The address of a server, which encodes its id.
fn address_of(server: ServerId) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, server.0 as u8], 7411))
}

/// The inverse of [`address_of`].
fn server_at(address: SocketAddr) -> ServerId {
    let SocketAddr::V4(address) = address else { unreachable!("servers have IPv4 addresses") };
    ServerId(address.ip().octets()[3].into())
}

/// A violation found by the simulation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("after {at:?} of simulated time: {what}")]
pub struct Failure {
    /// Simulated time.
    pub at: Duration,
    /// Description of the violation.
    pub what: String,
}

/// Statistics of a simulation run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Events processed.
    pub events: u64,
    /// Client operations completed.
    pub operations: u64,
    /// Writes and compares acknowledged.
    pub acknowledged: u64,
    /// Operations that failed or whose outcome is unknown.
    pub failed: u64,
    /// Failed devices that returned after their probation.
    pub recovered_devices: u64,
    /// Requests sent.
    pub tries: u64,
    /// Attachments made.
    pub attached: u64,
    /// Faults injected.
    pub faults: u64,
    /// Processes that ended because their storage failed.
    pub failed_stores: u64,
    /// Servers that were given new disks.
    pub replaced_disks: u64,
    /// Rounds checked.
    pub rounds: u64,
    /// Inconclusive checker verdicts.
    pub undecided: u64,
    /// Epochs served.
    pub epochs: u64,
    /// Chunks moved between tiers.
    pub tier_moves: u64,
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} operations, {} acknowledged, {} failed, {} requests, {} attachments, {} faults, {} stores \
             failed, {} disks replaced, {} epochs, {} tier moves, {} rounds, {} verdicts open, {} events",
            self.operations,
            self.acknowledged,
            self.failed,
            self.tries,
            self.attached,
            self.faults,
            self.failed_stores,
            self.replaced_disks,
            self.epochs,
            self.tier_moves,
            self.rounds,
            self.undecided,
            self.events,
        )
    }
}

/// The parameters that fully determine a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunPlan {
    /// Seed for every random choice.
    pub seed: u64,
    /// Simulated duration.
    pub simulated: Duration,
    /// A planted bug.
    pub mutant: Option<Mutant>,
}

/// Runs a plan. A panic of the code under test is a failure as well.
///
/// # Errors
///
/// [`Failure`].
pub fn run(plan: &RunPlan) -> Result<Tally, Failure> {
    let mut world = World::new(plan.seed, plan.mutant, false);
    run_world(&mut world, plan.simulated)
}

/// Runs an existing world, so that the caller can inspect its trace afterwards.
///
/// # Errors
///
/// [`Failure`].
pub fn run_world(world: &mut World, simulated: Duration) -> Result<Tally, Failure> {
    let outcome = catch_unwind(AssertUnwindSafe(|| world.run(simulated)));
    match outcome {
        Ok(Ok(())) => Ok(world.tally()),
        Ok(Err(failure)) => Err(failure),
        Err(panic) => {
            let output = panic.downcast_ref::<String>().map(String::as_str);
            let output = output.or_else(|| panic.downcast_ref::<&str>().copied());
            let what = format!("panic: {}", output.unwrap_or("no message"));
            Err(Failure { at: world.elapsed(), what })
        }
    }
}

impl RunPlan {
    /// The command line that replays this run.
    pub fn command(&self) -> String {
        let minutes = self.simulated.as_secs_f64() / 60.0;
        let mutant = self.mutant_flag();
        format!("cargo run -p tidewater-sim -- --seed {} --minutes {minutes}{mutant}", self.seed)
    }

    /// The command line that replays this seed with lasting faults.
    pub fn lasting_command(&self) -> String {
        format!(
            "cargo run -p tidewater-sim -- --seed {} --lasting{}",
            self.seed,
            self.mutant_flag()
        )
    }

    fn mutant_flag(&self) -> String {
        let value = self.mutant.and_then(|mutant| clap::ValueEnum::to_possible_value(&mutant));
        value.map_or_else(String::new, |value| format!(" --mutant {}", value.get_name()))
    }
}
