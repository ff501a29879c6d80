//! Selects the benchmarks to run.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::fmt;

use crate::{
    compare::Case,
    library::{MIXES, Mix},
    targets::{SUSTAINED, TARGETS},
};

/// The names that stand for more than one measurement.
const LIMITS: &str = "limits";
const NBD: &str = "nbd";
const LIBRARY: &str = "library";
const CASES: &str = "cases";
/// The names of the comparisons with other stores.
const CEPH: &str = "ceph";
const RELEASE: &str = "release";
const PEER: &str = "peer";
/// The name that selects the comparison jobs on Tidewater alone, without another store.
const ALONE: &str = "alone";

/// A benchmark other than a throughput job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// CPU of processes that have nothing to do.
    Idle,
    /// Memory of a chunkserver under the jobs that write.
    Memory,
    /// Kills of a chunkserver that leads segments.
    KillsPrimary,
    /// Kills of a chunkserver that is the primary of no segment.
    KillsSecondary,
    /// Kills of the meta leader.
    MetaLeader,
    /// All meta nodes dead for a while.
    MetaOutage,
    /// A chunkserver ten times slower than its peers.
    SlowServer,
    /// A chunkserver lost for good.
    Rebuild,
}

impl Scenario {
    const ALL: [Self; 8] = [
        Self::Idle,
        Self::Memory,
        Self::KillsPrimary,
        Self::KillsSecondary,
        Self::MetaLeader,
        Self::MetaOutage,
        Self::SlowServer,
        Self::Rebuild,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Memory => "memory",
            Self::KillsPrimary => "kills-primary",
            Self::KillsSecondary => "kills-secondary",
            Self::MetaLeader => "meta-leader",
            Self::MetaOutage => "meta-outage",
            Self::SlowServer => "slow-server",
            Self::Rebuild => "rebuild",
        }
    }

    /// Whether the scenario injects a fault.
    fn is_fault(self) -> bool {
        !matches!(self, Self::Idle | Self::Memory)
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An unknown benchmark name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown benchmark {name:?}; choose from {known}")]
pub struct UnknownName {
    name: String,
    known: String,
}

/// A store that Tidewater is compared with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reference {
    /// Ceph RBD.
    Ceph,
    /// The last release, or another `tidewater` binary.
    Release,
    /// A store that is already running.
    Peer,
}

/// The selected benchmarks, in execution order.
#[derive(Clone, Debug, Default)]
#[allow(clippy::struct_excessive_bools, reason = "benchmarks are selected independently")]
pub struct BenchmarkPlan {
    /// Stores to compare with.
    pub references: Vec<Reference>,
    /// Whether to run the jobs of the comparison even without another store.
    pub alone: bool,
    /// Limit cases.
    pub cases: Vec<Case>,
    /// Whether to measure the raw disk's limits before and after the jobs.
    pub limits: bool,
    /// Jobs over NBD, the sustained one excepted.
    pub nbd: Vec<&'static str>,
    /// The sustained job.
    pub sustained: bool,
    /// Mixes through the client library.
    pub library: Vec<Mix>,
    /// Whether to measure idle CPU use.
    pub idle: bool,
    /// Faults.
    pub faults: Vec<Scenario>,
}

impl BenchmarkPlan {
    /// Selects the benchmarks in `only`, or all if it is empty. `quick` skips the sustained job, and the
    /// comparison that needs a build of the last release, unless they are named.
    ///
    /// # Errors
    ///
    /// [`UnknownName`].
    pub fn new(only: &[String], quick: bool) -> Result<Self, UnknownName> {
        if let Some(name) = only.iter().find(|name| !known().contains(&name.as_str())) {
            return Err(UnknownName { name: name.clone(), known: known().join(", ") });
        }
        let named = |name: &str| only.iter().any(|n| n == name);
        let wanted = |name: &str| only.is_empty() || named(name);
        let jobs = TARGETS.iter().map(|target| target.job).filter(|job| *job != SUSTAINED);
        let is_write = |job: &str| job.contains("write") || job.contains("mixed");
        let nbd: Vec<_> = jobs
            .filter(|job| wanted(job) || named(NBD) || named("memory") && is_write(job))
            .collect();
        let sustained = named(SUSTAINED) || only.is_empty() && !quick;
        let mixes = MIXES.into_iter().filter(|mix| wanted(mix.name) || named(LIBRARY));
        let faults = Scenario::ALL.into_iter().filter(|s| s.is_fault() && wanted(s.name()));
        let references = [
            wanted(CEPH).then_some(Reference::Ceph),
            (named(RELEASE) || only.is_empty() && !quick).then_some(Reference::Release),
            named(PEER).then_some(Reference::Peer),
        ];
        Ok(Self {
            references: references.into_iter().flatten().collect(),
            alone: named(ALONE),
            cases: Case::ALL.into_iter().filter(|c| wanted(c.name()) || named(CASES)).collect(),
            limits: named(LIMITS) || !nbd.is_empty() || sustained,
            nbd,
            sustained,
            library: mixes.collect(),
            idle: wanted(Scenario::Idle.name()),
            faults: faults.collect(),
        })
    }

    /// The selected faults that share one cluster under a small load.
    pub fn kills(&self) -> Vec<Scenario> {
        let own = [Scenario::Rebuild, Scenario::SlowServer];
        self.faults.iter().copied().filter(|fault| !own.contains(fault)).collect()
    }

    /// Whether to run the slow-chunkserver benchmark, which starts its own cluster.
    pub fn slow_server(&self) -> bool {
        self.faults.contains(&Scenario::SlowServer)
    }

    /// Whether to run the rebuild benchmark, which starts its own cluster and loses a chunkserver permanently.
    pub fn rebuild(&self) -> bool {
        self.faults.contains(&Scenario::Rebuild)
    }

    /// Whether a cluster with a full volume is needed.
    pub fn needs_scene(&self) -> bool {
        self.idle || self.sustained || !self.nbd.is_empty() || !self.library.is_empty()
    }
}

/// Every name that can be asked for.
fn known() -> Vec<&'static str> {
    let jobs = TARGETS.iter().map(|target| target.job);
    let scenarios = Scenario::ALL.into_iter().map(Scenario::name);
    let groups = [CEPH, RELEASE, PEER, ALONE, CASES, LIMITS, NBD, LIBRARY];
    groups.into_iter().chain(Case::ALL.map(Case::name)).chain(jobs).chain(scenarios).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(only: &[&str], quick: bool) -> BenchmarkPlan {
        let only: Vec<_> = only.iter().map(|name| (*name).to_owned()).collect();
        BenchmarkPlan::new(&only, quick).expect("known names")
    }

    #[test]
    fn without_names_everything_is_measured() {
        let all = plan(&[], false);
        assert!(all.limits && all.sustained && all.idle && all.needs_scene());
        assert_eq!(all.nbd.len(), TARGETS.len() - 1);
        assert_eq!(all.library.len(), MIXES.len());
        assert!(all.kills().len() == 4 && all.slow_server() && all.rebuild());
        assert!(!plan(&[], true).sustained, "a quick run leaves it out");
        assert!(plan(&[SUSTAINED], true).sustained, "unless it is named");
    }

    #[test]
    fn comparisons_and_cases_run_on_their_own_clusters() {
        let ratios = plan(&["ceph", "release", "cases"], true);
        assert_eq!(ratios.references, [Reference::Ceph, Reference::Release]);
        assert_eq!(ratios.cases, Case::ALL);
        assert!(!ratios.limits && !ratios.needs_scene() && ratios.faults.is_empty());
        assert_eq!(plan(&["full-device"], false).cases, [Case::FullDevice]);
        assert_eq!(plan(&[], true).references, [Reference::Ceph]);
        assert!(plan(&["nbd"], false).references.is_empty());
        let alone = plan(&["alone"], false);
        assert!(alone.alone && alone.references.is_empty() && !ratios.alone);
    }

    #[test]
    fn a_fault_only_plan_skips_the_limits_and_the_prefilled_volume() {
        let one = plan(&["kills-primary"], false);
        assert_eq!(one.faults, [Scenario::KillsPrimary]);
        assert!(!one.limits && !one.needs_scene() && !one.rebuild());
    }

    #[test]
    fn a_rebuild_alone_has_a_cluster_of_its_own() {
        let one = plan(&["rebuild"], false);
        assert!(one.rebuild() && one.kills().is_empty() && !one.limits && !one.needs_scene());
    }

    #[test]
    fn a_job_is_measured_over_nbd_and_through_the_library_with_its_limit() {
        let one = plan(&["randwrite-4k-qd1"], false);
        assert_eq!(one.nbd, ["randwrite-4k-qd1"]);
        assert_eq!(one.library.len(), 1);
        assert!(one.limits && one.faults.is_empty() && !one.idle);
        assert!(plan(&["library"], false).nbd.is_empty());
    }

    #[test]
    fn the_memory_benchmark_selects_every_write_job() {
        let jobs = plan(&["memory"], false).nbd;
        assert!(jobs.contains(&"seqwrite-1m-qd8") && jobs.contains(&"mixed7030-4k-qd32"));
        assert!(!jobs.contains(&"seqread-1m-qd8"));
    }

    #[test]
    fn an_unknown_name_is_reported_with_the_valid_ones() {
        let error = BenchmarkPlan::new(&["randwrite".to_owned()], false).expect_err("unknown");
        assert!(error.to_string().contains("kills-secondary"), "{error}");
    }
}
