//! Faults of a host's disk, CPU, clock or network card, and a second failure during a recovery. They come alone or in pairs.

use std::collections::BTreeSet;

use tidewater_chunkserver::store::disk::Keep;
use tidewater_proto::ids::ServerId;

use super::{
    CHECK_INTERVAL, WRITER, Writer,
    faults::{Direction, Fault},
};
use crate::{
    Failure,
    meta::segment,
    net::Site,
    queue::{MS, Micros, SECOND},
    server::End,
    world::{Event, World},
};

const HOUR_MS: i64 = 3_600_000;
/// The commits between a failure and the next served request: a recovery, its learner, the promotion, and an activation.
const COMMITS_TO_REPAIR: u64 = 4;
/// The runs of a starved process that a repair or a canary may need, each after a stop.
const RUNS_TO_SERVE: u64 = 6;
/// How long a second failure waits for the recovery that it is to interrupt.
const RECOVERY_TIMEOUT: Micros = 20 * SECOND;
/// The id of the partition that a second failure ends early.
const BRIEF_CUT: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HostFault {
    /// Each sync of the meta nodes takes this long.
    SlowSyncs { sync: Micros, loses_leader: bool },
    /// A process runs only briefly, between stops of up to this length.
    Starved(Site, Micros),
    /// The wall clock of a server or the meta leader is off by this many milliseconds.
    ClockJumps(Site, i64),
    /// The copy-on-write file systems of one server, or else of all, are full.
    OverwritesFail { server: Option<ServerId>, restarts: bool },
    /// This many of every thousand large packets of a server are corrupted.
    Corrupts(ServerId, Direction, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    SlowSyncs,
    StarvedLeader,
    StarvedServer,
    StarvedWriter,
    Clock,
    Overwrites,
    Corruption,
    SecondFailure,
    /// An older fault, which occurs only as one of a pair.
    Other,
}

/// How servers are away until a second failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Absence {
    Ended(End),
    CutOff,
}

impl World {
    /// Replaces the lasting faults with those of sick hosts.
    pub fn sicken_hosts(&mut self) {
        self.lasting.has_sick_hosts = true;
        // This starts the disks' watchdogs, which report a full file system.
        self.sicken_disks();
    }

    pub(super) fn begin_host_faults(&mut self, writer: Writer) -> Result<(), Failure> {
        let mut kinds = vec![
            Kind::SlowSyncs,
            Kind::StarvedLeader,
            Kind::StarvedServer,
            Kind::StarvedWriter,
            Kind::Clock,
            Kind::Overwrites,
            Kind::Corruption,
        ];
        kinds.extend((writer != Writer::New).then_some(Kind::SecondFailure));
        let first = self.random.pick(&kinds).expect("there are kinds");
        kinds.retain(|&kind| kind != first);
        kinds.extend([Kind::Other; 2]);
        let second = self.random.pick(&kinds).filter(|_| self.random.chance(500));
        let chosen: Vec<_> = [first].into_iter().chain(second).collect();
        let disconnects =
            |kind: &Kind| matches!(kind, Kind::Corruption | Kind::SecondFailure | Kind::Other);
        self.lasting.is_connected = !chosen.iter().any(disconnects);
        for &kind in &chosen {
            if let Some(fault) = self.draw_host_fault(kind) {
                self.begin_fault(fault);
            }
        }
        if chosen.contains(&Kind::SecondFailure) { self.fail_twice() } else { Ok(()) }
    }

    /// Returns `None` for a second failure, which depends on how the run unfolds.
    fn draw_host_fault(&mut self, kind: Kind) -> Option<Fault> {
        let server = self.victims()[0];
        let stop = self.random.within(300 * MS..3 * SECOND);
        let fault = match kind {
            Kind::SlowSyncs => HostFault::SlowSyncs {
                sync: self.random.within(300 * MS..2 * SECOND),
                loses_leader: self.random.chance(500),
            },
            Kind::StarvedLeader => HostFault::Starved(Site::Meta, stop),
            Kind::StarvedServer => HostFault::Starved(Site::Server(server), stop),
            Kind::StarvedWriter => HostFault::Starved(Site::Client(WRITER), stop),
            Kind::Clock => HostFault::ClockJumps(
                self.random.pick(&[Site::Meta, Site::Server(server)])?,
                self.random.pick(&[2, -2, 200 * 24, -200 * 24])? * HOUR_MS,
            ),
            Kind::Overwrites => HostFault::OverwritesFail {
                server: self.random.chance(800).then_some(server),
                restarts: self.random.chance(300),
            },
            Kind::Corruption => HostFault::Corrupts(
                server,
                self.random.pick(&[Direction::In, Direction::Out, Direction::Both])?,
                self.random.within(50..500),
            ),
            Kind::Other if self.random.chance(400) => return Some(Fault::Killed(server)),
            Kind::Other => return Some(self.draw_network_fault()),
            Kind::SecondFailure => return None,
        };
        Some(Fault::Host(fault))
    }

    pub(super) fn inject_host_fault(&mut self, fault: HostFault) {
        let servers: Vec<_> = self.servers.keys().copied().collect();
        match fault {
            HostFault::SlowSyncs { sync, loses_leader } => {
                self.set_sync_time(sync);
                self.lasting.allowance += COMMITS_TO_REPAIR * self.meta.commit_time_max();
                if loses_leader {
                    // The candidate, a voter and the first entry each need a sync, and the first attempts time out.
                    let election = self.random.within(SECOND + 3 * sync..2 * SECOND + 8 * sync);
                    self.lasting.allowance += election;
                    self.lose_leader(election);
                }
            }
            HostFault::Starved(site, stop) => {
                match site {
                    Site::Server(server) => self.lasting.impaired.extend([server]),
                    _ => self.lasting.allowance += RUNS_TO_SERVE * stop,
                }
                self.starve(site, stop);
            }
            HostFault::ClockJumps(site, offset_ms) => {
                self.lasting.wrong_clocks.insert(site, offset_ms);
            }
            HostFault::OverwritesFail { server, restarts } => {
                for id in server.map_or(servers, |id| vec![id]) {
                    self.lasting.impaired.insert(id);
                    self.servers.get_mut(&id).expect("known").disks().fill_copy_on_write();
                    if restarts && self.servers[&id].is_up() {
                        self.end(id, End::Killed);
                        self.queue.put(SECOND, Event::Start(id));
                    }
                }
            }
            HostFault::Corrupts(host, direction, rate) => {
                let peers = servers.into_iter().filter(|&id| id != host).map(Site::Server);
                for other in peers.chain([Site::Client(WRITER)]) {
                    let ways = direction.ways(Site::Server(host), other);
                    self.net.filters.corruption.extend(ways.into_iter().map(|way| (way, rate)));
                }
            }
        }
    }

    /// Ends the faults that [`heal`](Self::heal) does not know.
    pub(super) fn cure_hosts(&mut self) {
        self.set_sync_time(0);
        self.end_starvation();
        self.lasting.wrong_clocks.clear();
    }

    /// Takes all members of a set but one away, lets the survivor or its learner fail for good during the recovery, and
    /// brings the others back. Nothing is promised until then.
    fn fail_twice(&mut self) -> Result<(), Failure> {
        let record = self.meta.core.record(segment(0)).expect("placed");
        let members: BTreeSet<_> = record.members.iter().map(|member| member.server).collect();
        let mut away = self.victims();
        away.sort_by_cached_key(|_| self.random.bits());
        let first = away.iter().position(|server| members.contains(server)).expect("one lives");
        let survivor = away.remove(first);
        // Without a spare, the recovery begins only when a member returns.
        let has_spares = self.random.chance(900);
        away.retain(|server| !has_spares || members.contains(server));
        let absences =
            [Absence::Ended(End::Killed), Absence::Ended(End::Power(Keep::None)), Absence::CutOff];
        let absence = self.random.pick(&absences).expect("there are choices");
        for &server in &away {
            self.take_away(server, absence);
        }

        let until = self.queue.now() + RECOVERY_TIMEOUT;
        let recovers = |world: &Self| {
            world.meta.core.record(segment(0)).is_some_and(|record| record.is_recovering())
        };
        while !recovers(self) && self.queue.now() < until {
            self.endure(CHECK_INTERVAL)?;
        }
        let pause = self.random.pick(&[0, 0, 0, 0, 100 * MS, SECOND]);
        self.endure(pause.expect("there are choices"))?;
        let returns_first = self.random.chance(200);
        if returns_first {
            self.bring_back(&away);
            let pause = self.random.within(0..SECOND);
            self.endure(pause)?;
        }

        let record = self.meta.core.record(segment(0)).expect("placed");
        let learner = record.learners.first().map(|learner| learner.server);
        let victim = learner.filter(|_| self.random.chance(300)).unwrap_or(survivor);
        self.lasting.history.push(format!(
            "SecondFailure of {victim} while {survivor} recovers without {away:?}, {absence:?}"
        ));
        let is_killed = self.random.chance(500);
        self.inject_lasting(if is_killed {
            Fault::Killed(victim)
        } else {
            Fault::PoweredOff([victim].into())
        });
        // The changes that the leader has already proposed still commit.
        let pause = self.random.within(200 * MS..3 * SECOND);
        self.endure(pause + self.meta.commit_time_max())?;
        if recovers(self) && victim == survivor {
            self.lasting.history.push("which leaves the set without a member".to_owned());
        }
        self.bring_back(&away);
        self.restart_measurement();
        Ok(())
    }

    fn take_away(&mut self, server: ServerId, absence: Absence) {
        self.note_fault(&format!("{server} is away: {absence:?}"));
        match absence {
            Absence::Ended(end) if self.servers[&server].is_up() => self.end(server, end),
            Absence::Ended(_) => {}
            Absence::CutOff => {
                let servers = self.servers.keys().copied().map(Site::Server);
                let own = Site::Server(server);
                let others = servers.filter(|&site| site != own);
                for other in others.chain([Site::Meta, Site::Client(WRITER)]) {
                    self.net.cut(BRIEF_CUT, own, other);
                    self.net.cut(BRIEF_CUT, other, own);
                }
            }
        }
    }

    fn bring_back(&mut self, away: &[ServerId]) {
        self.net.heal_fault(BRIEF_CUT);
        self.release_held();
        for &server in away.iter().filter(|server| !self.lasting.dead.contains(server)) {
            let after = self.random.within(0..500 * MS);
            self.queue.put(after, Event::Start(server));
        }
    }
}
