//! Injects faults into a cluster and reverts them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use tidewater_client::MetaError;
use tidewater_launcher::{Cluster, ClusterError, Daemon};

use super::{
    clocks::{Clocks, is_wrong},
    disks::Disks,
    fault_kind::{DiskHarm, Harm, On},
    impact::END,
    lane::{Lane, LanePhase},
    lasting,
    partition::partition,
    plan::Fault,
    processes::is_suspended,
    starvation::Starvation,
};
use crate::{
    clients::Clients,
    disk::{Class, RuleId},
    history::Op,
    net::{Net, NetError, Passage, Place, Proxies},
    recorder::Recorder,
    workload::Gateway,
};

/// Interval between checks for the end of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum extension of a disk fault that has hit nothing yet, as idle disks see little I/O.
const HIT_TIMEOUT: Duration = Duration::from_secs(6);
/// Interval between checks on a pending or active disk fault.
const DISK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time that a resumed gateway runs before it is restarted.
const WOKEN: Duration = Duration::from_millis(500);
/// Time to wait for a meta leader before skipping a fault that needs one.
pub(super) const LEADER_LIMIT: Duration = Duration::from_secs(10);
/// Number of sectors to corrupt. Slots need more, because many are unused or never read.
const fn flips_in(class: Class) -> usize {
    if matches!(class, Class::Slots) { 128 } else { 4 }
}

/// Failure to inject or revert a fault.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InjectError {
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    #[error(transparent)]
    Net(#[from] NetError),
    #[error("disk fault injection failed")]
    Disk(#[from] io::Error),
    #[error(transparent)]
    Meta(#[from] MetaError),
}

/// An active fault.
struct Active {
    fault: Fault,
    daemons: Vec<Daemon>,
    text: String,
    /// The meta leader's term before the fault.
    term: Option<u64>,
    /// The revision of the last event before a fault that must cause no rebuild.
    steady_from: Option<u64>,
    /// The disk rules that the fault installed.
    rules: Vec<(Daemon, RuleId)>,
    /// Process id of the paused client.
    client: Option<u32>,
    starvation: Option<Starvation>,
    /// The hit count or, for a cumulative counter, its value before the fault.
    hits: u64,
    /// Deadline at which the fault ends even without a hit.
    until: Instant,
}

/// The fault-injection layers that this run has set up.
#[derive(Clone, Copy, Default)]
pub(crate) struct FaultLayers<'a> {
    pub(crate) net: Option<&'a Net>,
    pub(crate) proxies: Option<&'a Proxies>,
    pub(crate) disks: Option<&'a Disks>,
    pub(crate) clocks: Option<&'a Clocks>,
}

/// The gateways and clients, which faults can also target.
#[derive(Clone, Copy)]
pub(crate) struct Users<'a> {
    pub(crate) gateways: &'a [Gateway<'a>],
    pub(crate) clients: &'a Clients,
    /// Whether a paused gateway loses its attachment, and so must be restarted.
    pub(crate) contested: bool,
}

/// Injects faults into one cluster.
pub(crate) struct Injector<'c, 'a> {
    pub(super) cluster: &'c mut Cluster,
    layers: FaultLayers<'a>,
    pub(super) users: Users<'a>,
    pub(super) recorder: &'a Recorder,
    /// Processes targeted by an active fault.
    pub(super) harmed: BTreeSet<Daemon>,
    /// Whether an active fault has taken down every process.
    is_total: bool,
    /// Start attempts per process since it was last seen up or targeted by a fault.
    pub(super) starts: BTreeMap<Daemon, u32>,
    /// Index of the next process in a rolling restart.
    pub(super) turn: Option<usize>,
    /// Servers whose disks a fault has corrupted.
    pub(crate) damaged: BTreeSet<Daemon>,
}

impl<'c, 'a> Injector<'c, 'a> {
    pub(crate) fn new(
        cluster: &'c mut Cluster,
        layers: FaultLayers<'a>,
        users: Users<'a>,
        recorder: &'a Recorder,
    ) -> Self {
        let (harmed, starts, damaged) = Default::default();
        let is_total = false;
        let turn = None;
        Self { cluster, layers, users, recorder, harmed, is_total, starts, turn, damaged }
    }

    /// Makes the chunkservers' disks acknowledge syncs without performing them.
    pub(crate) fn lie(&mut self) {
        self.layers.disks.into_iter().for_each(Disks::lie);
        self.damaged.extend(self.cluster.daemons());
    }

    /// Executes a schedule until `is_over`, running each lane's faults in sequence. The first fault is always
    /// injected, however late.
    pub(crate) fn run(
        &mut self,
        schedule: Vec<Vec<Fault>>,
        is_over: impl Fn() -> bool,
    ) -> Result<(), InjectError> {
        let begun = Instant::now();
        let mut lanes: Vec<_> =
            schedule.into_iter().map(|faults| Lane::new(faults, begun)).collect();
        let is_single = lanes.len() == 1;
        let mut is_first = true;
        while let Some(lane) = lanes.iter_mut().filter(|lane| !lane.is_over()).min_by_key(|l| l.due)
        {
            if !wait(lane.due, &|| !is_first && is_over()) {
                break;
            }
            match std::mem::replace(&mut lane.state, LanePhase::Over) {
                // A cluster-wide fault runs alone, because its restart cannot wait for partitioned servers.
                LanePhase::Quiet(fault) if !self.harmed.is_empty() && fault.is_total() => {
                    lane.postpone(fault, POLL_INTERVAL);
                }
                LanePhase::Quiet(fault) if self.is_total => lane.postpone(fault, POLL_INTERVAL),
                LanePhase::Quiet(fault)
                    if fault.harm.may_cost_a_disk() && self.whole().is_err() =>
                {
                    // The cluster cannot become healthy while a process has exited.
                    self.restart_exited()?;
                    lane.postpone(fault, DISK_POLL_INTERVAL);
                }
                LanePhase::Quiet(fault) => {
                    self.restart_exited()?;
                    match self.begin(fault)? {
                        Some(active) => {
                            is_first = false;
                            lane.activate(active, Instant::now() + fault.lasts);
                        }
                        None => lane.pause(Instant::now()),
                    }
                }
                LanePhase::Active(active) if self.waits_for_a_hit(&active) => {
                    lane.activate(active, Instant::now() + DISK_POLL_INTERVAL);
                }
                LanePhase::Active(active) => {
                    let costs_a_replica = active.fault.harm.costs_a_replica();
                    self.end(active, is_single)?;
                    let now = Instant::now();
                    if costs_a_replica { lane.recover(now) } else { lane.pause(now) }
                }
                LanePhase::Recovering => {
                    self.restart_exited()?;
                    let is_whole = self.whole().is_ok();
                    if is_whole {
                        self.forget_replaced();
                    }
                    let now = Instant::now();
                    if is_whole { lane.pause(now) } else { lane.recover(now) }
                }
                LanePhase::Over => {}
            }
        }
        lanes.into_iter().try_for_each(|lane| match lane.state {
            LanePhase::Active(active) => self.end(active, false),
            LanePhase::Quiet(_) | LanePhase::Recovering | LanePhase::Over => Ok(()),
        })
    }

    /// Reverts all faults and waits until every process is up.
    pub(crate) fn heal(&mut self) -> Result<(), InjectError> {
        self.harmed.clear();
        if let Some(net) = self.layers.net {
            net.heal()?;
        }
        self.layers.proxies.into_iter().for_each(Proxies::heal);
        let daemons: Vec<_> = self.cluster.daemons().collect();
        self.disks_of(&daemons).for_each(|(_, disk)| disk.heal());
        self.layers.clocks.map_or(Ok(()), Clocks::heal)?;
        daemons.into_iter().try_for_each(|daemon| self.resume(daemon))?;
        self.users.clients.resume()?;
        self.start_all()?;
        self.uncordon_all()
    }

    fn begin(&mut self, fault: Fault) -> Result<Option<Active>, InjectError> {
        let term = self.term();
        let Some(mut daemons) = self.victims(fault) else { return Ok(None) };
        if fault.harm.is_on_links() || fault.harm == Harm::SecondFailure {
            daemons.extend(self.far_ends(fault, &daemons));
        }
        let names: Vec<_> = daemons.iter().map(ToString::to_string).collect();
        self.is_total = fault.is_total();
        let whom = match fault.on {
            On::Client if fault.harm.is_on_links() => format!("clients, {}", names.join(", ")),
            On::Client if fault.harm.is_on_several_clients() => "clients".to_owned(),
            On::Client => "a client".to_owned(),
            On::All if self.is_total || fault.harm == Harm::Ring => "everything".to_owned(),
            _ => names.join(", "),
        };
        let text = format!("{} {whom}", fault.harm);
        let in_flight = self.recorder.in_flight();
        let role = if fault.on == On::Leader { " (meta leader)" } else { "" };
        let lasts = if fault.is_lasting { lasting::LASTING } else { "" };
        self.recorder.nemesis(Op::Fault, format!("{text}{role}; {in_flight} in flight{lasts}"));
        self.harmed.extend(&daemons);
        // Restarts caused by earlier faults do not indicate a broken disk.
        self.starts.retain(|daemon, _| !daemons.contains(daemon));
        let (rules, client, starvation, hits) = Default::default();
        let until = Instant::now() + fault.lasts + HIT_TIMEOUT;
        let is_pause = fault.harm == Harm::Disk(DiskHarm::LastingPause);
        let steady_from = is_pause.then(|| lasting::last_revision(self.cluster)).transpose()?;
        let mut active = Active {
            fault,
            daemons,
            text,
            term,
            steady_from,
            rules,
            client,
            starvation,
            hits,
            until,
        };
        self.harm(&mut active)?;
        Ok(Some(active))
    }

    fn harm(&mut self, active: &mut Active) -> Result<(), InjectError> {
        let Active { fault, daemons, rules, client, starvation, hits, .. } = active;
        if fault.harm.leaves_damage() {
            self.damaged.extend(daemons.iter());
        }
        match (fault.harm, self.layers.net) {
            (Harm::Kill, _) if fault.on == On::Client => {
                *hits = self.users.clients.kill(fault.pick)?;
            }
            (Harm::Pause, _) if fault.on == On::Client => {
                *client = self.users.clients.pause(fault.pick)?;
            }
            (Harm::Kill, _) if fault.on == On::All => {
                self.cluster.begin_kill(daemons)?;
                *hits = self.kill(daemons)?;
            }
            (Harm::Kill, _) => *hits = self.kill(daemons)?,
            (Harm::Pause, _) => {
                daemons.iter().try_for_each(|daemon| self.cluster.pause(*daemon))?;
                self.record_paused(daemons, true);
            }
            (Harm::Starve, _) => *starvation = self.starve(fault, daemons)?,
            (Harm::SecondFailure, _) => *hits = self.fail_twice(daemons)?,
            (Harm::PowerCut(keep), _) => *hits = self.cut_power(daemons, keep)?,
            (Harm::Disk(harm), _) => {
                for (daemon, disk) in self.disks_of(daemons) {
                    rules.extend(harm.rules().into_iter().map(|rule| (daemon, disk.add(rule))));
                }
                if matches!(harm, DiskHarm::SlowSyncs(_)) && fault.pick.is_multiple_of(2) {
                    self.restart_leader()?;
                }
                // A running meta node has its data in memory, so only a start reads its disk.
                if harm == DiskHarm::ReadError && fault.on == On::Meta {
                    daemons.iter().try_for_each(|daemon| self.launch(*daemon))?;
                }
            }
            (Harm::Rot(class), _) => {
                // Restart the process, because it would not reread cached data.
                self.kill(daemons)?;
                *hits = self.corrupt_reads(daemons);
                for (_, disk) in self.disks_of(daemons) {
                    disk.corrupt(class, flips_in(class), fault.pick)?;
                }
                daemons.iter().try_for_each(|daemon| self.launch(*daemon))?;
            }
            (Harm::Jump(_) | Harm::Skew(_), _) => {
                *hits = self.users.clients.wrong_times();
                self.set_clocks(daemons, fault)?;
            }
            (Harm::NewDisk, _) => {
                daemons.iter().try_for_each(|daemon| self.replace(*daemon))?;
                *hits = daemons.len() as u64;
            }
            (Harm::Drain, _) => {
                *hits = daemons.iter().map(|daemon| self.drain(*daemon)).sum();
            }
            (Harm::Restart, _) => *hits = self.stop_and_start(daemons)?,
            (Harm::Lasting(broken), Some(net)) => {
                *hits = self.happened(net, fault.harm)?;
                broken.inject(self.cluster, net, daemons, fault.pick)?;
            }
            (harm, Some(net)) => {
                *hits = self.happened(net, harm)?;
                self.cut(net, fault, daemons)?;
            }
            (harm, None) => {
                let proxies = self.proxies();
                *hits = proxies.touched();
                for &daemon in daemons.iter() {
                    hinder(proxies, daemon, harm);
                }
            }
        }
        Ok(())
    }

    fn end(&mut self, active: Active, wait: bool) -> Result<(), InjectError> {
        if let Some(revision) = active.steady_from {
            lasting::record_rebuilds(self.cluster, self.recorder, revision)?;
        }
        // The end of the run may cut a fault short, before `health` can know its cause.
        let has_lasted = active.fault.is_lasting && Instant::now() + HIT_TIMEOUT >= active.until;
        let findings = if has_lasted { self.findings() } else { String::new() };
        let Active { fault, daemons, text, term, rules, client, starvation, mut hits, .. } = active;
        self.harmed.retain(|daemon| !daemons.contains(daemon));
        // A client fault may end while a cluster-wide fault is still active.
        self.is_total &= !fault.is_total();
        match (fault.harm, self.layers.net) {
            // The workload thread restarts its own client.
            (Harm::Kill, _) if fault.on == On::Client => {}
            (Harm::Pause, _) if fault.on == On::Client => {
                hits = client.map_or(0, |pid| u64::from(is_suspended(pid)));
                self.users.clients.resume()?;
            }
            (Harm::Kill | Harm::PowerCut(_), _) => {
                daemons.iter().try_for_each(|daemon| self.launch(*daemon))?;
                if wait || fault.is_total() {
                    self.await_up(&daemons)?;
                }
            }
            (Harm::Pause, _) => {
                hits = daemons.iter().filter(|daemon| self.is_stopped(**daemon)).count() as u64;
                daemons.iter().try_for_each(|daemon| self.resume(*daemon))?;
                self.record_paused(&daemons, false);
                if fault.on == On::Gateway && self.users.contested {
                    // Give the gateway's stale writes time to reach the servers.
                    thread::sleep(WOKEN);
                    daemons.iter().try_for_each(|daemon| self.launch(*daemon))?;
                }
            }
            (Harm::Starve, _) => hits = starvation.map_or(0, |mut starvation| starvation.end()),
            (Harm::SecondFailure, _) => self.start_killed(&daemons)?,
            (Harm::Disk(harm), _) => {
                let lift =
                    |(daemon, rule)| self.layers.disks?.of(daemon).map(|disk| disk.lift(rule));
                hits = rules.into_iter().filter_map(lift).sum();
                if matches!(harm, DiskHarm::HostFull | DiskHarm::CopyOnWriteFull) {
                    self.cluster.check_alive()?;
                }
                if harm.breaks() {
                    daemons.iter().try_for_each(|daemon| self.launch(*daemon))?;
                }
            }
            (Harm::Rot(_), _) => hits = self.corrupt_reads(&daemons) - hits,
            (Harm::Jump(_) | Harm::Skew(_), _) => {
                // Probe at the end, because a skewed clock needs time to diverge.
                hits = match fault.on {
                    On::Client => self.users.clients.wrong_times() - hits,
                    _ => daemons.iter().filter(|daemon| self.has_wrong_clock(**daemon)).count()
                        as u64,
                };
                self.layers.clocks.map_or(Ok(()), Clocks::heal)?;
            }
            (Harm::Drain, _) => {
                self.exchange_empty(&daemons)?;
                // This fails without a leader; the final heal then repeats it.
                drop(self.uncordon_all());
            }
            (Harm::NewDisk | Harm::Restart, _) => {}
            (_, Some(net)) => {
                hits = self.happened(net, fault.harm)?.saturating_sub(hits);
                net.heal()?;
            }
            (_, None) => {
                hits = self.proxies().touched().saturating_sub(hits);
                self.proxies().heal();
            }
        }
        let elected = match (term, self.term()) {
            (Some(before), Some(after)) if after > before => {
                format!("; meta term {before} -> {after}")
            }
            _ => String::new(),
        };
        self.recorder.nemesis(Op::Heal, format!("{END}{text}{elected}{findings}; {hits} hits"));
        Ok(())
    }

    pub(super) fn disks_of<'b>(
        &self,
        daemons: &'b [Daemon],
    ) -> impl Iterator<Item = (Daemon, &'a crate::disk::FaultyDisk)> + use<'a, 'b> {
        let disks = self.layers.disks;
        daemons.iter().filter_map(move |daemon| Some((*daemon, disks?.of(*daemon)?)))
    }

    /// Number of reads so far that covered a corrupt sector.
    fn corrupt_reads(&self, daemons: &[Daemon]) -> u64 {
        self.disks_of(daemons).map(|(_, disk)| disk.corrupt_reads()).sum()
    }

    /// Whether a disk fault has not affected any I/O yet, and its deadline has not passed.
    fn waits_for_a_hit(&self, Active { fault, daemons, rules, hits, until, .. }: &Active) -> bool {
        let count = |(daemon, rule): &(Daemon, RuleId)| {
            self.layers.disks?.of(*daemon).map(|d| d.hits(*rule))
        };
        let has_hit = match fault.harm {
            Harm::Disk(_) => rules.iter().filter_map(count).sum::<u64>() > 0,
            Harm::Rot(_) => self.corrupt_reads(daemons) > *hits,
            _ => true,
        };
        !has_hit && Instant::now() < *until
    }

    fn record_paused(&self, daemons: &[Daemon], is_paused: bool) {
        for gateway in
            self.users.gateways.iter().filter(|gateway| daemons.contains(&gateway.daemon))
        {
            gateway.is_paused.store(is_paused, Ordering::SeqCst);
        }
    }

    fn set_clocks(&self, daemons: &[Daemon], fault: &Fault) -> Result<(), InjectError> {
        let (Some(clocks), Some(clock)) = (self.layers.clocks, fault.harm.clock()) else {
            return Ok(());
        };
        Ok(places(daemons, fault).try_for_each(|place| clocks.set(place, clock))?)
    }

    fn has_wrong_clock(&self, daemon: Daemon) -> bool {
        let log = self.cluster.directory().join(format!("{daemon}.log"));
        is_wrong(self.cluster.metrics_address(daemon), &log)
    }

    fn proxies(&self) -> &'a Proxies {
        self.layers.proxies.expect("made where a nemesis cuts and has no network of its own")
    }

    /// Number of packets affected so far by faults of this kind.
    fn happened(&self, net: &Net, harm: Harm) -> Result<u64, NetError> {
        if harm.wire().is_some() {
            return Ok(net.happened().all());
        }
        let mut places = self.cluster.daemons().map(Place::from).chain([Place::Clients]);
        places.try_fold(0, |sum, place| Ok(sum + net.hindered(place)?))
    }

    fn cut(&self, net: &Net, fault: &Fault, daemons: &[Daemon]) -> Result<(), NetError> {
        let mut each = places(daemons, fault);
        match fault.harm {
            Harm::Loss(percent) => each.try_for_each(|place| net.lose(place, percent)),
            Harm::Slow(kbit) => each.try_for_each(|place| net.slow(place, kbit)),
            harm if harm.is_on_links() => break_links(net, fault, daemons),
            harm => {
                if let Some(wire) = harm.wire() {
                    return each.try_for_each(|place| net.wire(place, wire));
                }
                let servers: Vec<_> = self.servers().collect();
                if matches!(fault.on, On::Client | On::Gateway) {
                    let step = if harm == Harm::IsolateHalf { 2 } else { 1 };
                    let cut: Vec<_> = servers.into_iter().step_by(step).collect();
                    return each.try_for_each(|user| {
                        if harm != Harm::Mute {
                            net.block(user, cut.iter().copied())?;
                        }
                        if harm != Harm::Deaf {
                            cut.iter().try_for_each(|server| net.block(*server, [user]))?;
                        }
                        Ok(())
                    });
                }
                let mut cuts = partition(harm, daemons, &servers).into_iter();
                cuts.try_for_each(|(daemon, others)| net.block(daemon, others))
            }
        }
    }

    fn term(&self) -> Option<u64> {
        let leader = self.cluster.leader()?;
        self.cluster.status_of(leader).ok().map(|status| status.term)
    }
}

/// The hosts that a fault targets.
fn places(daemons: &[Daemon], fault: &Fault) -> impl Iterator<Item = Place> {
    let clients = (fault.on == On::Client).then_some(Place::Clients);
    daemons.iter().copied().map(Place::from).chain(clients)
}

/// Breaks the links from the clients, or else from the first of `daemons`, to the others, in one or both directions.
fn break_links(net: &Net, fault: &Fault, daemons: &[Daemon]) -> Result<(), NetError> {
    let (near, far) = if fault.on == On::Client {
        (Place::Clients, daemons)
    } else {
        (daemons[0].into(), &daemons[1..])
    };
    for far in far.iter().copied().map(Place::from) {
        let both = [(near, far), (far, near)];
        for &(to, from) in [&both[..], &both[..1], &both[1..]][(fault.pick >> 32) as usize % 3] {
            if fault.harm == Harm::DropLarge {
                net.block_large(to, [from])
            } else {
                net.block(to, [from])
            }?;
        }
    }
    Ok(())
}

/// Applies a network fault through a process's TCP proxy.
fn hinder(proxies: &Proxies, daemon: Daemon, harm: Harm) {
    let free = Passage::default();
    match harm {
        Harm::Reset => proxies.reset(daemon),
        Harm::Stall => proxies.set(daemon, Passage { is_shut: true, ..free }),
        Harm::Slow(kbit) => {
            let bytes_per_second = Some(u64::from(kbit) * 1_000 / 8);
            proxies.set(daemon, Passage { bytes_per_second, ..free });
        }
        Harm::Delay(ms) => {
            proxies.set(daemon, Passage { delay: Duration::from_millis(ms.into()), ..free });
        }
        other => unreachable!("no proxy can {other}"),
    }
}

/// Sleeps until `until`. Returns false if the run ends first.
fn wait(until: Instant, is_over: &impl Fn() -> bool) -> bool {
    while Instant::now() < until {
        if is_over() {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    !is_over()
}
