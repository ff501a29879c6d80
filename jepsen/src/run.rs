//! One run: a cluster, a workload, a nemesis, final reads, verdicts.

use std::{
    cell::Cell,
    collections::BTreeSet,
    fs::{self, File},
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    thread::ScopedJoinHandle,
    time::Duration,
};

use anyhow::Context as _;
use tidewater_client::rpc::Tier;
use tidewater_launcher::{Cluster, ClusterSpec, Daemon, DeviceSpec, ExportSpec};

use crate::{
    checker::{CheckVerdict, Rank, judge},
    clients::Clients,
    direct_reads::DirectReads,
    final_checks, health,
    history::{DecisionsOf, Event, Op, Stage, write_edn},
    memory, meta_load,
    nemesis::{
        Bite, CLOCK_PROBE_FILTER, Clocks, Disks, FaultLayers, Injector, Nemesis, Network, Reach,
        Users, added_latency, bites, create_heavy_volume, drive_planner, encode_and_thaw, migrate,
        move_tiers, plan, saturate, thin_out_after, unfelt, write_unreplicated,
    },
    net::{Net, Place, Proxies, can_cut},
    primary_history,
    recorder::Recorder,
    redundancy, report, two_hosts,
    workload::{Attachment, Gateway, IO_TIMEOUT, RunContext, VOLUME, Workload, manage},
};

/// Time before a missing replica is rebuilt elsewhere. Short, so that repairs overlap faults.
const REPAIR_DELAY: Duration = Duration::from_secs(2);
/// How long a server that was slow must be fast before it gets replicas again.
const SLOW_HOLD: Duration = Duration::from_secs(2);
/// Time allowed to regain full redundancy after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_mins(2);
/// Shorter recovery timeout for disks that ignore syncs, as the cluster may never recover.
const LOST_LIMIT: Duration = Duration::from_secs(8);
/// Allowance on top of the I/O timeout for a busy machine.
const SLACK: Duration = Duration::from_secs(15);
/// Number of events to record before the faults and the run's timer start.
const WARM_UP_EVENTS: usize = 100;
/// Time allowed for the warm-up.
const WARM_UP_TIMEOUT: Duration = Duration::from_mins(1);
/// A check of the coverage reads the whole history, and blocks the clients meanwhile.
const COVERAGE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Journal of each shard: the smallest, so that chunks are written to their slots and read from there all the time.
const JOURNAL_BYTES: u64 = 24 << 20;
/// Scrub rate per shard: eight times the default, so that corruption in unread data is found during the
/// fault.
const SCRUB_BYTES_PER_SECOND: u64 = 64 << 20;
/// Room on each device: the volumes are small.
const DEVICE_BYTES: u64 = 2 << 30;

/// Parameters of a run.
#[derive(Clone, Debug)]
pub struct RunSpec {
    /// The client workload.
    pub workload: Workload,
    /// The faults to inject.
    pub nemesis: Nemesis,
    /// Approximate duration. The last fault may end slightly earlier.
    pub length: Duration,
    /// Fixes the schedule of faults, the values and the choices of each client; not the timing.
    pub seed: u64,
    /// Directory for the history and the report, and for the cluster while it runs.
    pub folder: PathBuf,
    /// Leave the cluster's directory there even if the run is valid.
    pub keep: bool,
    /// Inject network faults with TCP proxies instead of network namespaces.
    pub proxied: bool,
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// Each checker's name and verdict.
    pub verdicts: Vec<(&'static str, CheckVerdict)>,
    /// The impact of each fault.
    pub bites: Vec<Bite>,
    /// Problems outside the checkers' scope, such as unexpected exits and timeouts.
    pub trouble: Vec<String>,
    /// The kinds of fault that this machine cannot inject, and the reason.
    pub left_out: Option<LeftOut>,
    /// The complete history.
    pub events: Vec<Event>,
}

/// Faults that were not possible.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeftOut {
    /// The skipped fault kinds.
    pub kinds: BTreeSet<&'static str>,
    /// Human-readable reason.
    pub why: String,
}

impl Outcome {
    /// The worst verdict of the checkers. At best unknown if the run had any `trouble`.
    pub fn judged(&self) -> Rank {
        let worst = CheckVerdict::worst(self.verdicts.iter().map(|(_, verdict)| verdict));
        if self.trouble.is_empty() { worst } else { worst.max(Rank::Unknown) }
    }

    /// The overall verdict. At best unknown if some fault kind never had an observable effect.
    pub fn rank(&self) -> Rank {
        let judged = self.judged();
        if unfelt(&self.bites).is_empty() { judged } else { judged.max(Rank::Unknown) }
    }
}

/// Runs, judges, and writes `history.jsonl`, `history.edn`, `summary.txt` and `report.html`.
///
/// # Errors
///
/// Fails if the harness itself fails, which implies nothing about the cluster.
pub fn run(spec: &RunSpec) -> anyhow::Result<Outcome> {
    run_until(spec, Duration::ZERO, |_| true)
}

/// Like [`run`], but continues the load and the faults past `spec.length` until `is_enough` accepts the
/// history and each kind of fault so far has had an effect, for at most `overtime`. Tests use this to reach their
/// coverage on a machine of any speed.
///
/// # Errors
///
/// Fails if the harness itself fails. Using up the overtime is not an error.
pub fn run_until(
    spec: &RunSpec,
    overtime: Duration,
    is_enough: impl Fn(&[Event]) -> bool,
) -> anyhow::Result<Outcome> {
    let (reach, left_out) = reach(spec);
    anyhow::ensure!(
        spec.nemesis.can_harm(reach),
        "this nemesis has no target under this workload on this machine: {reach:?}{}",
        left_out.map(|left_out| format!("; {}", left_out.why)).unwrap_or_default()
    );
    fs::create_dir_all(&spec.folder).with_context(|| spec.folder.display().to_string())?;
    let history = spec.folder.join("history.jsonl");
    let file = File::create(&history).with_context(|| history.display().to_string())?;
    let create_net = || {
        if spec.nemesis.needs_switch() {
            Net::switched(places(spec), spec.seed)
        } else {
            Net::new(places(spec))
        }
    };
    let cuts = |network| spec.nemesis.cuts() && reach.network == network;
    let net = cuts(Network::Own).then(create_net).transpose()?;
    let create_proxies = || Proxies::new(daemons(spec)).context("proxies");
    let proxies = cuts(Network::Proxied).then(create_proxies).transpose()?;
    let create_clocks = || Clocks::create(&spec.folder, places(spec));
    let clocks = spec.nemesis.needs_clocks().then(create_clocks).transpose().context("clocks")?;
    let mount = || Disks::mount(&spec.folder, servers(spec.nemesis), spec.seed);
    let disks = spec.nemesis.needs_disks().then(mount).transpose().context("disks")?;
    let layers = FaultLayers {
        net: net.as_ref(),
        proxies: proxies.as_ref(),
        disks: disks.as_ref(),
        clocks: clocks.as_ref(),
    };
    let mut cluster = start(spec, layers)?;
    let recorder = Recorder::new(file);
    let mut trouble = work(spec, reach, &mut cluster, layers, &recorder, overtime, is_enough)?;
    let events = recorder.finish()?;
    let verdicts = judge(&events, IO_TIMEOUT + SLACK);
    let bites = bites(&events);
    if bites.is_empty() && spec.nemesis != Nemesis::None {
        trouble.push("no fault was injected".to_owned());
    }
    let outcome = Outcome { verdicts, bites, trouble, left_out, events };
    let is_kept = spec.keep || outcome.judged() != Rank::Valid;
    if is_kept {
        cluster.keep_directory();
    }
    write(&spec.folder, spec, &outcome)?;
    drop(cluster);
    if let Some(disks) = disks.filter(|_| !is_kept) {
        disks.remove().context("disks")?;
    }
    Ok(outcome)
}

/// Returns the kinds of process that faults can target under `workload`. Assumes that network namespaces are available.
pub(crate) fn targets(workload: Workload) -> Reach {
    let gateways = !workload.exports().is_empty();
    let clients = workload.has_clients();
    let hosts_clients = workload.hosts_clients();
    Reach { gateways, clients, hosts_clients, network: Network::Own }
}

/// Determines the run's fault targets, and the fault kinds that this machine cannot inject.
fn reach(spec: &RunSpec) -> (Reach, Option<LeftOut>) {
    let wanted = targets(spec.workload);
    let can_cut =
        || if spec.proxied { Err("proxies were asked for".to_owned()) } else { can_cut() };
    let refused = spec.nemesis.cuts().then(can_cut).and_then(Result::err);
    let network = if refused.is_some() { Network::Proxied } else { Network::Own };
    let reach = Reach { network, ..wanted };
    let left_out = refused.map(|why| {
        let kinds = &spec.nemesis.kinds(wanted) - &spec.nemesis.kinds(reach);
        LeftOut { kinds, why }
    });
    (reach, left_out)
}

const METAS: usize = 3;
const CHUNKSERVERS: usize = 4;
const COPIES: u32 = 3;
/// The chunkserver whose devices are too slow for the volume's SLO in runs with migrations.
const SLOW_SERVER: usize = 0;
/// Maximum shards per server. Odd seeds use two, even seeds one.
const SHARDS_MAX: u64 = 2;

/// Erasure coding needs one more server, on which a lost fragment is rebuilt. With lasting faults, the fifth server is
/// a spare for every segment, even if both ends of a broken link are given up.
fn chunkservers(nemesis: Nemesis) -> usize {
    if nemesis == Nemesis::TwoHosts {
        return two_hosts::HOSTS.len();
    }
    CHUNKSERVERS + usize::from(nemesis.codes() || nemesis == Nemesis::Lasting)
}

fn replicas(nemesis: Nemesis) -> u32 {
    COPIES.min(chunkservers(nemesis) as u32)
}

fn servers(nemesis: Nemesis) -> impl Iterator<Item = Daemon> {
    (0..METAS).map(Daemon::Meta).chain((0..chunkservers(nemesis)).map(Daemon::Chunkserver))
}

/// Every process of a run's cluster.
fn daemons(spec: &RunSpec) -> impl Iterator<Item = Daemon> + use<> {
    servers(spec.nemesis).chain((0..spec.workload.exports().len()).map(Daemon::Gateway))
}

/// The hosts of the run's network.
fn places(spec: &RunSpec) -> impl Iterator<Item = Place> + use<> {
    daemons(spec).map(Place::from).chain(spec.workload.hosts_clients().then_some(Place::Clients))
}

fn start(
    spec: &RunSpec,
    FaultLayers { net, proxies, disks, clocks }: FaultLayers<'_>,
) -> anyhow::Result<Cluster> {
    let variables = |clocks: &Clocks| {
        let of = |daemon: Daemon| (daemon, clocks.variables(daemon.into()));
        daemons(spec).map(of).collect()
    };
    let hosts = net.map(Net::hosts).or_else(|| proxies.map(Proxies::hosts));
    let device = |(name, tier): (&str, _)| DeviceSpec {
        name: name.to_owned(),
        tier,
        capacity_bytes: DEVICE_BYTES,
        ..DeviceSpec::default()
    };
    let devices = [("d0", Tier::Nvme), ("d1", Tier::Ssd)].map(device);
    let added_latency = Some(added_latency(spec.nemesis));
    let slow = devices.clone().map(|device| DeviceSpec { added_latency, ..device });
    // One to four disks in the upper tier.
    let unequal = |server: usize| {
        let added = (0..server).map(|number| device((&format!("d{}", number + 2), Tier::Nvme)));
        (server, devices.iter().cloned().chain(added).collect())
    };
    let devices_of = match spec.nemesis {
        Nemesis::Saturation => (0..CHUNKSERVERS).map(unequal).collect(),
        // Give the tier a second device, because a device can be paused on its own only if its tier has another.
        Nemesis::LastingDisks => (0..CHUNKSERVERS).map(|server| (server, unequal(1).1)).collect(),
        nemesis => nemesis.migrates().then(|| (SLOW_SERVER, slow.to_vec())).into_iter().collect(),
    };
    let rest = ClusterSpec::default();
    let mut layout = ClusterSpec {
        metas: METAS,
        chunkservers: chunkservers(spec.nemesis),
        shards: 1 + (spec.seed % SHARDS_MAX) as usize,
        segment_bytes: spec.workload.segment_bytes(),
        repair_delay: if spec.nemesis == Nemesis::LastingDisks
            || spec.nemesis.has_lasting_host_faults()
        {
            rest.repair_delay
        } else {
            REPAIR_DELAY
        },
        // The detector would relieve the slow server before the planner could.
        slow_after: (spec.nemesis == Nemesis::Migrations).then_some(Duration::ZERO),
        slow_hold: Some(SLOW_HOLD),
        journal_bytes: JOURNAL_BYTES,
        scrub_bytes_per_second: Some(SCRUB_BYTES_PER_SECOND),
        devices: devices.into(),
        devices_of,
        // Each worker has its own connection, which it reopens at any time.
        one_client: Some(false),
        parent: Some(spec.folder.clone()),
        hosts: hosts.unwrap_or_default(),
        relay: proxies.map(Proxies::relay),
        folders: disks.map(Disks::directories).unwrap_or_default(),
        variables: clocks.map(variables).unwrap_or_default(),
        log_filter: format!("{},{CLOCK_PROBE_FILTER}", rest.log_filter),
        ..rest
    };
    if spec.nemesis == Nemesis::TwoHosts {
        layout = two_hosts::arrange(layout);
    }
    let cluster = Cluster::start(layout)?;
    let size = spec.workload.volume_bytes();
    cluster.create_volume(VOLUME, size, replicas(spec.nemesis), spec.workload.durability())?;
    match spec.nemesis {
        Nemesis::Saturation => create_heavy_volume(&cluster, COPIES)?,
        Nemesis::LastingDisks => create_heavy_volume(&cluster, 1)?,
        _ => {}
    }
    Ok(cluster)
}

/// Starts the workload's gateways. Their attaches are recorded only if they can fence register writes.
fn add_gateways<'a>(
    workload: Workload,
    cluster: &mut Cluster,
    recorder: &'a Recorder,
) -> anyhow::Result<Vec<Gateway<'a>>> {
    let fences = |take_over: bool| take_over && workload.ledger().is_none();
    let exports = workload.exports().into_iter();
    let add = |export: ExportSpec| {
        let attachment = fences(export.take_over).then(|| Attachment::announce(recorder));
        let daemon = cluster.add_gateway(&[export])?;
        Ok(Gateway::new(daemon, cluster.address(daemon), recorder, attachment))
    };
    exports.map(add).collect()
}

/// Runs the load under faults, heals the cluster and runs the final checks. Returns the problems encountered.
fn work(
    spec: &RunSpec,
    reach: Reach,
    cluster: &mut Cluster,
    layers: FaultLayers<'_>,
    recorder: &Recorder,
    overtime: Duration,
    is_enough: impl Fn(&[Event]) -> bool,
) -> anyhow::Result<Vec<String>> {
    let stop = AtomicBool::new(false);
    let fenced = AtomicUsize::new(0);
    let variables = layers.clocks.map(|clocks| clocks.variables(Place::Clients));
    let clients = Clients::new(layers.net.and_then(Net::clients), variables.unwrap_or_default());
    let endpoints = cluster.endpoints().to_vec();
    let directory = cluster.directory().to_path_buf();
    let slow_server = cluster.server_run(Daemon::Chunkserver(SLOW_SERVER))?.server;
    let gateways = add_gateways(spec.workload, cluster, recorder)?;
    let context = RunContext {
        recorder,
        endpoints: &endpoints,
        gateways: &gateways,
        clients: &clients,
        directory: &spec.folder,
        seed: spec.seed,
        stop: &stop,
        fenced: &fenced,
        has_idle_windows: spec.nemesis.codes(),
        favours_reads: spec.nemesis.favours_reads(),
    };
    let mut faults = plan(spec.nemesis, reach, spec.seed, spec.length + overtime);
    if matches!(spec.nemesis, Nemesis::Migrations | Nemesis::Erasure | Nemesis::DirectReads) {
        thin_out_after(spec.length, &mut faults);
    }
    let contested = spec.workload.contests_gateway();
    let users = Users { gateways: &gateways, clients: &clients, contested };
    let direct_reads = context.favours_reads.then(|| DirectReads::new(cluster));
    let mut injector = Injector::new(cluster, layers, users, recorder);
    let lies = spec.nemesis == Nemesis::LyingDisks;
    let mut trouble = Vec::new();
    let settled = AtomicBool::new(false);
    let planners_turn = AtomicBool::new(spec.nemesis.migrates());
    let whole = std::thread::scope(|scope| {
        let load = scope.spawn(|| spec.workload.run(&context));
        let observers = [
            scope.spawn(|| redundancy::note(recorder, &endpoints, &settled)),
            scope.spawn(|| primary_history::note(recorder, &endpoints, &stop)),
            scope.spawn(|| health::note(recorder, &endpoints, &stop)),
            scope.spawn(|| memory::note(recorder, &directory, &settled)),
        ];
        scope.spawn(|| meta_load::run(&endpoints, &stop));
        scope.spawn(|| move_tiers(&endpoints, &stop));
        if !wait(WARM_UP_TIMEOUT, || recorder.len() >= WARM_UP_EVENTS) {
            trouble.push("clients completed too few operations to start the faults".to_owned());
        }
        if lies {
            // Start ignoring syncs only now, so that a power cut rolls back to a valid but stale state.
            injector.lie();
        }
        let operator = || migrate(recorder, &endpoints, spec.seed, &planners_turn, &stop);
        let operator = spec.nemesis.migrates().then(|| scope.spawn(operator));
        let planner =
            scope.spawn(|| drive_planner(recorder, &endpoints, slow_server, &planners_turn, &stop));
        let coder = || encode_and_thaw(recorder, &endpoints, &stop);
        let coder = spec.nemesis.codes().then(|| scope.spawn(coder));
        let heavy = || saturate(recorder, &endpoints, &stop);
        let heavy = (spec.nemesis == Nemesis::Saturation).then(|| scope.spawn(heavy));
        let stuck = || write_unreplicated(&endpoints, &stop);
        let stuck = (spec.nemesis == Nemesis::LastingDisks).then(|| scope.spawn(stuck));
        let direct_reads = direct_reads.map(|reads| scope.spawn(|| reads.run(recorder, &stop)));
        let managers = || manage(&context, spec.nemesis, &settled);
        let managers = (spec.workload == Workload::Management).then(|| scope.spawn(managers));
        let now = || Duration::from_nanos(recorder.now());
        let until = now() + spec.length;
        let rest = || (until + overtime).saturating_sub(now());
        let is_covered = Cell::new(false);
        let next_check = Cell::new(until);
        let is_done = || {
            if !is_covered.get() && now() >= next_check.get() {
                is_covered.set(
                    recorder
                        .satisfies(|events| is_enough(events) && are_felt(spec.nemesis, events)),
                );
                next_check.set(now() + COVERAGE_CHECK_INTERVAL);
            }
            is_covered.get()
        };
        let is_over = || load.is_finished() || rest().is_zero() || is_done();
        let harmed = injector.run(faults, is_over).err();
        trouble.extend(harmed.map(|error| format!("under faults: {error}")));
        if trouble.is_empty() {
            wait(rest(), is_over);
        }
        let healed = injector.heal().err();
        trouble.extend(healed.map(|error| format!("while healing: {error}")));
        // Clients exit early only if all were fenced, in which case later faults tested nothing.
        if load.is_finished() && !recorder.is_full() {
            trouble.push("clients gave up before the end".to_owned());
        }
        recorder.nemesis(Op::Stage, Stage::Healed.name());
        stop.store(true, Ordering::Relaxed);
        let worked = load.join();
        // Join the planner's driver before waiting for recovery, so that no migration starts afterwards.
        let planned = planner.join().map_err(|_| anyhow::anyhow!("the planner's driver panicked"));
        wait(RECOVERY_TIMEOUT, || operator.iter().all(ScopedJoinHandle::is_finished));
        let whole = injector.await_healthy(if lies { LOST_LIMIT } else { RECOVERY_TIMEOUT });
        settled.store(true, Ordering::Relaxed);
        for observer in observers
            .into_iter()
            .chain(operator)
            .chain(coder)
            .chain(managers)
            .chain(heavy)
            .chain(stuck)
            .chain(direct_reads)
        {
            let seen = observer.join().map_err(|_| anyhow::anyhow!("an observer panicked"))?;
            trouble.extend(seen.err().map(|error| format!("observer failed: {error:#}")));
        }
        planned??;
        worked.map_err(|_| anyhow::anyhow!("a client panicked"))??;
        anyhow::Ok(whole)
    })?;
    // A volume cannot be opened if a segment has lost every replica.
    let opens = whole.is_ok() || !lies;
    match whole {
        Ok(()) => recorder.nemesis(Op::Stage, Stage::Healthy.name()),
        Err(error) => trouble.push(format!("cluster did not recover: {error}")),
    }
    let fenced = fenced.load(Ordering::Relaxed);
    if fenced > 0 && !spec.workload.contends() {
        trouble.push(format!("{fenced} clients were fenced although no takeover happened"));
    }
    let damaged = injector.damaged;
    if opens {
        // With ignored syncs, any replica shows the loss, and some may never become primary.
        let turns = if lies { 1 } else { replicas(spec.nemesis) };
        let read = final_checks::read_every_replica(spec, cluster, &context, turns).err();
        trouble.extend(read.map(|error| format!("final reads: {error:#}")));
    }
    trouble.extend(inspect_servers(cluster, recorder, &damaged));
    Ok(trouble)
}

/// Whether each kind of fault in the history has had an effect, and no other kind can follow.
fn are_felt(nemesis: Nemesis, events: &[Event]) -> bool {
    let bites = bites(events);
    // Migrations start until the clients stop, so the first one could otherwise come too late to have an effect.
    let awaits_migration = nemesis.migrates() && !bites.iter().any(Bite::is_migration);
    unfelt(&bites).is_empty() && !awaits_migration
}

/// Inspects meta states, data directories and logs, even on an unhealthy cluster. Returns the failures.
fn inspect_servers(
    cluster: &mut Cluster,
    recorder: &Recorder,
    damaged: &BTreeSet<Daemon>,
) -> Vec<String> {
    let looks = [
        ("states of meta nodes", final_checks::note_states(cluster, recorder)),
        ("data directories", final_checks::note_stores(cluster, damaged, recorder)),
        ("logs", final_checks::look_for_panics(cluster.directory())),
    ];
    let failed = looks.into_iter().filter_map(|(what, result)| Some((what, result.err()?)));
    failed.map(|(what, error)| format!("{what}: {error:#}")).collect()
}

/// Waits up to `time` for `is_over` and returns its final value.
fn wait(time: Duration, is_over: impl Fn() -> bool) -> bool {
    let until = std::time::Instant::now() + time;
    while std::time::Instant::now() < until && !is_over() {
        std::thread::sleep(Duration::from_millis(20));
    }
    is_over()
}

fn write(directory: &Path, spec: &RunSpec, outcome: &Outcome) -> anyhow::Result<()> {
    let mut edn = Vec::new();
    write_edn(&mut edn, &outcome.events, None)?;
    for (name, content) in [
        ("history.edn", edn),
        (report::TALLY_FILE, serde_json::to_vec(&report::Tally::of(outcome))?),
        (report::DECISIONS_FILE, DecisionsOf::last(&outcome.events).to_string().into_bytes()),
        ("summary.txt", report::summary(spec, outcome).into_bytes()),
        ("report.html", report::html(spec, outcome).into_bytes()),
    ] {
        let path = directory.join(name);
        fs::write(&path, content).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_with_migrations_is_not_covered_before_the_first() {
        assert!(are_felt(Nemesis::KillChunkserver, &[]));
        assert!(!are_felt(Nemesis::DirectReads, &[]));
    }
}
