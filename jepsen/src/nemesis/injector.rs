//! Injects faults into a cluster and reverts them.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::atomic::Ordering,
    thread,
    time::{Duration, Instant},
};

use tidewater_cli::cluster::{Cluster, ClusterError, Seat};
use tidewater_client::MetaError;

use super::{
    clocks::{Clocks, is_wrong},
    disks::Disks,
    fault_kind::{Harm, On},
    impact::END,
    lane::{Lane, State},
    partition::partition,
    plan::Fault,
    processes::is_suspended,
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
const fn rotten(class: Class) -> usize {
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
    seats: Vec<Seat>,
    text: String,
    /// The meta leader's term before the fault.
    term: Option<u64>,
    /// The disk rules that the fault installed.
    rules: Vec<(Seat, RuleId)>,
    /// Process id of the paused client.
    client: Option<u32>,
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
    /// A gateway loses the volume while it is paused, and has to be started anew.
    pub(crate) contested: bool,
}

/// Injects faults into one cluster.
pub(crate) struct Injector<'c, 'a> {
    pub(super) cluster: &'c mut Cluster,
    layers: FaultLayers<'a>,
    pub(super) users: Users<'a>,
    pub(super) recorder: &'a Recorder,
    /// Processes targeted by an active fault.
    pub(super) harmed: BTreeSet<Seat>,
    /// Whether an active fault has taken down every process.
    is_total: bool,
    /// Start attempts per process since it was last seen up or targeted by a fault.
    pub(super) starts: BTreeMap<Seat, u32>,
    /// Index of the next process in a rolling restart.
    pub(super) turn: Option<usize>,
    /// Servers whose disks a fault has corrupted.
    pub(crate) damaged: BTreeSet<Seat>,
}

impl<'c, 'a> Injector<'c, 'a> {
    pub(crate) fn new(
        cluster: &'c mut Cluster,
        layers: FaultLayers<'a>,
        users: Users<'a>,
        recorder: &'a Recorder,
    ) -> Self {
        let (harmed, starts, damaged) = Default::default();
        let (is_total, turn) = (false, None);
        Self { cluster, layers, users, recorder, harmed, is_total, starts, turn, damaged }
    }

    /// Makes the chunkservers' disks acknowledge syncs without performing them.
    pub(crate) fn lie(&mut self) {
        self.layers.disks.into_iter().for_each(Disks::lie);
        self.damaged.extend(self.cluster.seats());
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
        let (is_single, mut is_first) = (lanes.len() == 1, true);
        while let Some(lane) = lanes.iter_mut().filter(|lane| !lane.is_over()).min_by_key(|l| l.due)
        {
            if !wait(lane.due, &|| !is_first && is_over()) {
                break;
            }
            match std::mem::replace(&mut lane.state, State::Over) {
                // A cluster-wide fault runs alone, because its restart cannot wait for partitioned servers.
                State::Quiet(fault) if !self.harmed.is_empty() && fault.is_total() => {
                    lane.postpone(fault, POLL_INTERVAL);
                }
                State::Quiet(fault) if self.is_total => lane.postpone(fault, POLL_INTERVAL),
                State::Quiet(fault) if fault.harm.may_cost_a_disk() && self.whole().is_err() => {
                    lane.postpone(fault, DISK_POLL_INTERVAL);
                }
                State::Quiet(fault) => {
                    self.restart_exited()?;
                    match self.begin(fault)? {
                        Some(active) => {
                            is_first = false;
                            lane.activate(active, Instant::now() + fault.lasts);
                        }
                        None => lane.rest(Instant::now()),
                    }
                }
                State::Active(active) if self.waits_for_a_hit(&active) => {
                    lane.activate(active, Instant::now() + DISK_POLL_INTERVAL);
                }
                State::Active(active) => {
                    let costs_a_replica = active.fault.harm.costs_a_replica();
                    self.end(active, is_single)?;
                    let now = Instant::now();
                    if costs_a_replica { lane.recover(now) } else { lane.rest(now) }
                }
                State::Recovering => {
                    self.restart_exited()?;
                    let is_whole = self.whole().is_ok();
                    if is_whole {
                        self.forget_replaced();
                    }
                    let now = Instant::now();
                    if is_whole { lane.rest(now) } else { lane.recover(now) }
                }
                State::Over => {}
            }
        }
        lanes.into_iter().try_for_each(|lane| match lane.state {
            State::Active(active) => self.end(active, false),
            State::Quiet(_) | State::Recovering | State::Over => Ok(()),
        })
    }

    /// Reverts all faults and waits until every process is up.
    pub(crate) fn heal(&mut self) -> Result<(), InjectError> {
        self.harmed.clear();
        if let Some(net) = self.layers.net {
            net.heal()?;
        }
        self.layers.proxies.into_iter().for_each(Proxies::heal);
        let seats: Vec<_> = self.cluster.seats().collect();
        self.disks_of(&seats).for_each(|(_, disk)| disk.heal());
        self.layers.clocks.map_or(Ok(()), Clocks::heal)?;
        seats.into_iter().try_for_each(|seat| self.resume(seat))?;
        self.users.clients.resume()?;
        self.start_all()?;
        self.uncordon_all()
    }

    fn begin(&mut self, fault: Fault) -> Result<Option<Active>, InjectError> {
        let term = self.term();
        let Some(seats) = self.victims(fault) else { return Ok(None) };
        let names: Vec<_> = seats.iter().map(ToString::to_string).collect();
        self.is_total = fault.is_total();
        let whom = match fault.on {
            On::Client if fault.harm.is_on_several_clients() => "clients".to_owned(),
            On::Client => "a client".to_owned(),
            On::All if self.is_total || fault.harm == Harm::Ring => "everything".to_owned(),
            _ => names.join(", "),
        };
        let text = format!("{} {whom}", fault.harm);
        let in_flight = self.recorder.in_flight();
        let role = if fault.on == On::Leader { " (meta leader)" } else { "" };
        self.recorder.nemesis(Op::Fault, format!("{text}{role}; {in_flight} in flight"));
        self.harmed.extend(&seats);
        // Restarts caused by earlier faults do not indicate a broken disk.
        self.starts.retain(|seat, _| !seats.contains(seat));
        let (rules, client, hits) = Default::default();
        let until = Instant::now() + fault.lasts + HIT_TIMEOUT;
        let mut active = Active { fault, seats, text, term, rules, client, hits, until };
        self.harm(&mut active)?;
        Ok(Some(active))
    }

    fn harm(&mut self, active: &mut Active) -> Result<(), InjectError> {
        let Active { fault, seats, rules, client, hits, .. } = active;
        if fault.harm.leaves_damage() {
            self.damaged.extend(seats.iter());
        }
        match (fault.harm, self.layers.net) {
            (Harm::Kill, _) if fault.on == On::Client => {
                *hits = self.users.clients.kill(fault.pick)?;
            }
            (Harm::Pause, _) if fault.on == On::Client => {
                *client = self.users.clients.pause(fault.pick)?;
            }
            (Harm::Kill, _) if fault.on == On::All => {
                self.cluster.begin_kill(seats)?;
                *hits = self.kill(seats)?;
            }
            (Harm::Kill, _) => *hits = self.kill(seats)?,
            (Harm::Pause, _) => {
                seats.iter().try_for_each(|seat| self.cluster.pause(*seat))?;
                self.tell_paused(seats, true);
            }
            (Harm::PowerCut(keep), _) => *hits = self.cut_power(seats, keep)?,
            (Harm::Disk(harm), _) => {
                for (seat, disk) in self.disks_of(seats) {
                    rules.extend(harm.rules().into_iter().map(|rule| (seat, disk.add(rule))));
                }
            }
            (Harm::Rot(class), _) => {
                // Restart the process, because it would not reread cached data.
                self.kill(seats)?;
                *hits = self.rotten_reads(seats);
                for (_, disk) in self.disks_of(seats) {
                    disk.rot(class, rotten(class), fault.pick)?;
                }
                seats.iter().try_for_each(|seat| self.launch(*seat))?;
            }
            (Harm::Jump(_) | Harm::Skew(_), _) => {
                *hits = self.users.clients.wrong_times();
                self.set_clocks(seats, fault)?;
            }
            (Harm::NewDisk, _) => {
                seats.iter().try_for_each(|seat| self.replace(*seat))?;
                *hits = seats.len() as u64;
            }
            (Harm::Drain, _) => {
                *hits = seats.iter().map(|seat| self.drain(*seat)).sum();
            }
            (Harm::Restart, _) => *hits = self.stop_and_start(seats)?,
            (harm, Some(net)) => {
                *hits = self.happened(net, harm)?;
                self.cut(net, fault, seats)?;
            }
            (harm, None) => {
                let proxies = self.proxies();
                *hits = proxies.touched();
                for &seat in seats.iter() {
                    hinder(proxies, seat, harm);
                }
            }
        }
        Ok(())
    }

    fn end(&mut self, active: Active, wait: bool) -> Result<(), InjectError> {
        let Active { fault, seats, text, term, rules, client, mut hits, .. } = active;
        self.harmed.retain(|seat| !seats.contains(seat));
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
                seats.iter().try_for_each(|seat| self.launch(*seat))?;
                if wait || fault.is_total() {
                    self.await_up(&seats)?;
                }
            }
            (Harm::Pause, _) => {
                hits = seats.iter().filter(|seat| self.is_stopped(**seat)).count() as u64;
                seats.iter().try_for_each(|seat| self.resume(*seat))?;
                self.tell_paused(&seats, false);
                if fault.on == On::Gateway && self.users.contested {
                    // Give the gateway's stale writes time to reach the servers.
                    thread::sleep(WOKEN);
                    seats.iter().try_for_each(|seat| self.launch(*seat))?;
                }
            }
            (Harm::Disk(harm), _) => {
                let lift = |(seat, rule)| self.layers.disks?.of(seat).map(|disk| disk.lift(rule));
                hits = rules.into_iter().filter_map(lift).sum();
                if harm.breaks() {
                    seats.iter().try_for_each(|seat| self.launch(*seat))?;
                }
            }
            (Harm::Rot(_), _) => hits = self.rotten_reads(&seats) - hits,
            (Harm::Jump(_) | Harm::Skew(_), _) => {
                // Probe at the end, because a skewed clock needs time to diverge.
                hits = match fault.on {
                    On::Client => self.users.clients.wrong_times() - hits,
                    _ => seats.iter().filter(|seat| self.has_wrong_clock(**seat)).count() as u64,
                };
                self.layers.clocks.map_or(Ok(()), Clocks::heal)?;
            }
            (Harm::Drain, _) => {
                self.exchange_empty(&seats)?;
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
        self.recorder.nemesis(Op::Heal, format!("{END}{text}{elected}; {hits} hits"));
        Ok(())
    }

    pub(super) fn disks_of<'b>(
        &self,
        seats: &'b [Seat],
    ) -> impl Iterator<Item = (Seat, &'a crate::disk::FaultyDisk)> + use<'a, 'b> {
        let disks = self.layers.disks;
        seats.iter().filter_map(move |seat| Some((*seat, disks?.of(*seat)?)))
    }

    /// Number of reads so far that covered a corrupt sector.
    fn rotten_reads(&self, seats: &[Seat]) -> u64 {
        self.disks_of(seats).map(|(_, disk)| disk.rotten_reads()).sum()
    }

    /// Whether a fault of a disk has hit nothing yet, and may still.
    fn waits_for_a_hit(&self, Active { fault, seats, rules, hits, until, .. }: &Active) -> bool {
        let count =
            |(seat, rule): &(Seat, RuleId)| self.layers.disks?.of(*seat).map(|d| d.hits(*rule));
        let has_hit = match fault.harm {
            Harm::Disk(_) => rules.iter().filter_map(count).sum::<u64>() > 0,
            Harm::Rot(_) => self.rotten_reads(seats) > *hits,
            _ => true,
        };
        !has_hit && Instant::now() < *until
    }

    fn tell_paused(&self, seats: &[Seat], is_paused: bool) {
        for gateway in self.users.gateways.iter().filter(|gateway| seats.contains(&gateway.seat)) {
            gateway.is_paused.store(is_paused, Ordering::SeqCst);
        }
    }

    fn set_clocks(&self, seats: &[Seat], fault: &Fault) -> Result<(), InjectError> {
        let (Some(clocks), Some(clock)) = (self.layers.clocks, fault.harm.clock()) else {
            return Ok(());
        };
        Ok(places(seats, fault).try_for_each(|place| clocks.set(place, clock))?)
    }

    fn has_wrong_clock(&self, seat: Seat) -> bool {
        let log = self.cluster.folder().join(format!("{seat}.log"));
        is_wrong(self.cluster.metrics_address(seat), &log)
    }

    fn proxies(&self) -> &'a Proxies {
        self.layers.proxies.expect("made where a nemesis cuts and has no network of its own")
    }

    /// Number of packets affected so far by faults of this kind.
    fn happened(&self, net: &Net, harm: Harm) -> Result<u64, NetError> {
        if harm.wire().is_some() {
            return Ok(net.happened().all());
        }
        let mut places = self.cluster.seats().map(Place::from).chain([Place::Clients]);
        places.try_fold(0, |sum, place| Ok(sum + net.hindered(place)?))
    }

    fn cut(&self, net: &Net, fault: &Fault, seats: &[Seat]) -> Result<(), NetError> {
        let mut each = places(seats, fault);
        match fault.harm {
            Harm::Loss(percent) => each.try_for_each(|place| net.lose(place, percent)),
            Harm::Slow(kbit) => each.try_for_each(|place| net.slow(place, kbit)),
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
                let mut cuts = partition(harm, seats, &servers).into_iter();
                cuts.try_for_each(|(seat, others)| net.block(seat, others))
            }
        }
    }

    fn term(&self) -> Option<u64> {
        let leader = self.cluster.leader()?;
        self.cluster.status_of(leader).ok().map(|status| status.term)
    }
}

/// The hosts that a fault targets.
fn places(seats: &[Seat], fault: &Fault) -> impl Iterator<Item = Place> {
    let clients = (fault.on == On::Client).then_some(Place::Clients);
    seats.iter().copied().map(Place::from).chain(clients)
}

/// Applies a network fault through a process's TCP proxy.
fn hinder(proxies: &Proxies, seat: Seat, harm: Harm) {
    let free = Passage::default();
    match harm {
        Harm::Reset => proxies.reset(seat),
        Harm::Stall => proxies.set(seat, Passage { is_shut: true, ..free }),
        Harm::Slow(kbit) => {
            let bytes_per_second = Some(u64::from(kbit) * 1_000 / 8);
            proxies.set(seat, Passage { bytes_per_second, ..free });
        }
        Harm::Delay(ms) => {
            proxies.set(seat, Passage { delay: Duration::from_millis(ms.into()), ..free });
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
