//! The faults that stay until the end of the phase.

use std::collections::BTreeSet;

use tidewater_chunkserver::store::disk::Keep;
use tidewater_proto::ids::ServerId;

use super::{WRITER, sick_hosts::HostFault};
use crate::{
    filters::Rule,
    mutant::Mutant,
    nemesis::Ending,
    net::Site,
    queue::{MS, Micros, SECOND},
    server::End,
    sick_disks::Sickness,
    world::{Event, World},
};

/// The longest stalls in a cluster of two hosts and a witness.
const LOST_MACHINE_STALL: Micros = 3 * SECOND;
const BROKEN_LINK_STALL: Micros = 5 * SECOND;

/// Which sites of a split keep their connections to the metadata cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MetaSide {
    Writer,
    Other,
    Both,
}

/// The packets of a host that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    In,
    Out,
    Both,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A firewall filters the connections that servers and the writer dial to a server.
    Inbound(ServerId, Rule),
    /// A firewall filters the connections that a server dials to other servers.
    Outbound(ServerId, Rule),
    /// A server reboots, and then accepts no connection.
    RebootsBehindFirewall(ServerId),
    /// A firewall filters the connections that the first server dials to the second.
    OnePath(ServerId, ServerId, Rule),
    /// No packet passes between two servers in the given direction, as seen from the first.
    OneLink(ServerId, ServerId, Direction),
    /// No packet passes between a server and the other servers.
    CutFromServers(ServerId, Direction),
    CutFromMeta(ServerId),
    DropsLargePackets(ServerId, Direction),
    /// A server loses this many of every thousand packets.
    Lossy(ServerId, Direction, u64),
    /// No packet passes between the writer's site, which has these servers, and the other site.
    Split(BTreeSet<ServerId>, MetaSide),
    WriterCutFrom(BTreeSet<ServerId>),
    /// The faster device of a server responds again after this time, which is below the repair delay.
    DevicePauses(ServerId, Micros),
    DeviceStaysSick(ServerId, Sickness),
    /// Each operation on a server's disks takes up to this long.
    SlowDisks(ServerId, Micros),
    Host(HostFault),
    Killed(ServerId),
    /// The witness, which led, is lost, and a host is elected.
    WitnessLost,
    PoweredOff(BTreeSet<ServerId>),
    /// Everything loses its power, and these servers stay off.
    ColdStartWithout(BTreeSet<ServerId>),
    /// The same, and one server returns with an older directory, which an operator has accepted.
    StaleColdStart {
        stale: ServerId,
        off: BTreeSet<ServerId>,
    },
}

impl Direction {
    pub(super) fn ways(self, host: Site, other: Site) -> Vec<(Site, Site)> {
        match self {
            Self::In => vec![(other, host)],
            Self::Out => vec![(host, other)],
            Self::Both => vec![(other, host), (host, other)],
        }
    }
}

impl World {
    /// The servers in random order, in which primaries and members usually come first.
    pub(super) fn victims(&mut self) -> Vec<ServerId> {
        let mut servers: Vec<_> = self.servers.keys().copied().collect();
        servers.retain(|server| !self.lasting.dead.contains(server));
        servers.sort_by_cached_key(|_| self.random.bits());
        if let Some(record) = self.meta.records().first().filter(|_| self.random.chance(800)) {
            servers.sort_by_key(|&server| record.members.iter().all(|m| m.server != server));
            if self.random.chance(400) {
                servers.sort_by_key(|&server| server != record.primary_member().server);
            }
        }
        servers
    }

    /// Draws a fault of the network.
    pub(super) fn draw_network_fault(&mut self) -> Fault {
        let victims = self.victims();
        let host = victims[0];
        let other = victims[1];
        let rule = self.random.pick(&[Rule::Drop, Rule::Drop, Rule::DropNew, Rule::Reject]);
        let rule = rule.expect("there are rules");
        let direction = self.random.pick(&[Direction::In, Direction::Out, Direction::Both]);
        let direction = direction.expect("there are directions");
        match self.random.within(0..100) {
            0..14 => Fault::Inbound(host, rule),
            14..26 => Fault::Outbound(host, rule),
            26..31 => Fault::RebootsBehindFirewall(host),
            31..38 => Fault::OnePath(host, other, rule),
            38..46 => Fault::OneLink(host, other, direction),
            46..52 => Fault::CutFromServers(host, direction),
            52..55 => Fault::CutFromMeta(host),
            55..64 => Fault::DropsLargePackets(host, direction),
            64..73 => Fault::Lossy(host, direction, self.random.within(150..400)),
            73..93 => {
                let count = self.random.within(1..victims.len() as u64) as usize;
                // The writer is as often with the primary as without it.
                let (first, second) = victims.split_at(count);
                let site = if self.random.chance(500) { first } else { second };
                let sides = [
                    MetaSide::Writer,
                    MetaSide::Writer,
                    MetaSide::Both,
                    MetaSide::Both,
                    MetaSide::Other,
                ];
                let meta = self.random.pick(&sides).expect("there are sides");
                Fault::Split(site.iter().copied().collect(), meta)
            }
            _ if self.random.chance(500) => Fault::WriterCutFrom([host].into()),
            _ => Fault::WriterCutFrom([host, other].into()),
        }
    }

    /// Draws the loss of a machine or of the link in a cluster of two hosts, and the longest stall that it may cause.
    pub(super) fn draw_two_host_fault(&mut self) -> (Fault, Micros) {
        let victims = self.victims();
        let other = victims[0];
        let writers = victims[1];
        let direction = self.random.pick(&[Direction::In, Direction::Out, Direction::Both]);
        let direction = direction.expect("there are directions");
        match self.random.within(0..10) {
            0 => (Fault::WitnessLost, LOST_MACHINE_STALL),
            1 => (Fault::Killed(other), LOST_MACHINE_STALL),
            2 => (Fault::PoweredOff([other].into()), LOST_MACHINE_STALL),
            3 => (Fault::Split([writers].into(), MetaSide::Writer), LOST_MACHINE_STALL),
            4 => (Fault::OneLink(writers, other, direction), BROKEN_LINK_STALL),
            5 => (Fault::Inbound(other, Rule::Drop), BROKEN_LINK_STALL),
            6 => (Fault::DropsLargePackets(other, direction), BROKEN_LINK_STALL),
            _ => (Fault::Split([writers].into(), MetaSide::Both), BROKEN_LINK_STALL),
        }
    }

    pub(super) fn draw_disk_fault(&mut self) -> Fault {
        let host = self.victims()[0];
        match self.random.within(0..8) {
            0..4 => Fault::DevicePauses(host, self.random.within(3 * SECOND..25 * SECOND)),
            4 => Fault::DeviceStaysSick(host, Sickness::Paused),
            5 => Fault::DeviceStaysSick(host, Sickness::FailsWrites),
            _ => Fault::SlowDisks(host, self.random.within(50 * MS..400 * MS)),
        }
    }

    /// Draws a fault in which servers stay dead.
    pub(super) fn draw_outage(&mut self) -> Fault {
        let victims = self.victims();
        let count = self.random.within(1..victims.len().min(3) as u64) as usize;
        let off: BTreeSet<_> = victims[..count].iter().copied().collect();
        match self.random.within(0..8) {
            0 => Fault::Killed(victims[0]),
            1..4 => Fault::PoweredOff(off),
            4..6 => Fault::ColdStartWithout(off),
            _ => Fault::StaleColdStart { stale: victims[count], off },
        }
    }

    /// Draws a cold start after which the only member of a set that returns has an older directory.
    pub(super) fn draw_stale_survivor(&mut self) -> Fault {
        let victims = self.victims();
        Fault::StaleColdStart { stale: victims[0], off: victims[1..3].iter().copied().collect() }
    }

    pub(super) fn inject_lasting(&mut self, fault: Fault) {
        self.note_fault(&format!("{fault:?} stays"));
        let writer = Site::Client(WRITER);
        let servers: Vec<_> = self.servers.keys().copied().collect();
        let peers = |host: ServerId| {
            servers.iter().filter(move |&&id| id != host).map(|&id| Site::Server(id))
        };
        match fault {
            Fault::Inbound(host, rule) => {
                peers(host).chain([writer]).for_each(|from| self.filter(from, host, rule));
            }
            Fault::Outbound(host, rule) => {
                for &to in servers.iter().filter(|&&id| id != host) {
                    self.filter(Site::Server(host), to, rule);
                }
            }
            Fault::RebootsBehindFirewall(host) => {
                self.reboot(host);
                peers(host).chain([writer]).for_each(|from| self.filter(from, host, Rule::DropNew));
            }
            Fault::OnePath(from, to, rule) => self.filter(Site::Server(from), to, rule),
            Fault::OneLink(a, b, direction) => {
                self.cut_apart(Site::Server(a), Site::Server(b), direction);
            }
            Fault::CutFromServers(host, direction) => {
                peers(host).for_each(|peer| self.cut_apart(Site::Server(host), peer, direction));
            }
            Fault::CutFromMeta(host) => {
                self.cut_apart(Site::Server(host), Site::Meta, Direction::Both);
            }
            Fault::DropsLargePackets(host, direction) => {
                for other in peers(host).chain([writer]) {
                    let ways = direction.ways(Site::Server(host), other);
                    self.net.small_only.extend(ways.into_iter().map(|way| (way, 0)));
                }
            }
            Fault::Lossy(host, direction, loss) => {
                for other in peers(host).chain([writer, Site::Meta]) {
                    let ways = direction.ways(Site::Server(host), other);
                    self.net.filters.loss.extend(ways.into_iter().map(|way| (way, loss)));
                }
            }
            Fault::Split(site, meta) => self.split(&site, meta),
            Fault::WriterCutFrom(hosts) => {
                for host in hosts {
                    self.filter(writer, host, Rule::Drop);
                }
            }
            Fault::DevicePauses(host, duration) => {
                self.lasting.pausing = Some(host);
                self.servers
                    .get_mut(&host)
                    .expect("known")
                    .disks()
                    .device
                    .set_sickness(Some(Sickness::Paused));
                self.queue.put(duration, Event::Ends(Ending::Cure(host)));
            }
            Fault::DeviceStaysSick(host, sickness) => {
                self.servers
                    .get_mut(&host)
                    .expect("known")
                    .disks()
                    .device
                    .set_sickness(Some(sickness));
            }
            Fault::SlowDisks(host, latency) => {
                self.servers.get_mut(&host).expect("known").slow_disk = latency;
            }
            Fault::Host(fault) => self.inject_host_fault(fault),
            Fault::WitnessLost => self.lose_leader(1_400 * MS),
            Fault::Killed(host) => self.stop_for_good(host, End::Killed),
            Fault::PoweredOff(hosts) => {
                for host in hosts {
                    self.stop_for_good(host, End::Power(Keep::None));
                }
            }
            Fault::ColdStartWithout(off) => self.start_cold(&off),
            Fault::StaleColdStart { stale, off } => {
                self.start_cold(&off);
                self.lasting.stale = Some(stale);
                let server = self.servers.get_mut(&stale).expect("known");
                // Dropping the last batch of the journal turns the directory into an older copy.
                server.disks().journal.corrupt_write(0, 0);
                server.forget_commit_points();
                server.is_unverified = self.mutant != Some(Mutant::UnreportedStaleness);
            }
        }
    }

    fn filter(&mut self, from: Site, to: ServerId, rule: Rule) {
        self.net.filters.rules.insert((from, Site::Server(to)), rule);
        if rule == Rule::Reject && self.net.is_up((from, to)) {
            self.break_link((from, to), false);
        }
    }

    fn cut_apart(&mut self, host: Site, other: Site, direction: Direction) {
        for (from, to) in direction.ways(host, other) {
            self.net.cut(0, from, to);
        }
    }

    fn split(&mut self, site: &BTreeSet<ServerId>, meta: MetaSide) {
        let mut near: Vec<_> = site.iter().copied().map(Site::Server).collect();
        near.push(Site::Client(WRITER));
        let others = self.servers.keys().filter(|server| !site.contains(server));
        let mut far: Vec<_> = others.copied().map(Site::Server).collect();
        match meta {
            MetaSide::Writer => near.push(Site::Meta),
            MetaSide::Other => far.push(Site::Meta),
            MetaSide::Both => {}
        }
        for &a in &near {
            for &b in &far {
                self.cut_apart(a, b, Direction::Both);
            }
        }
    }

    fn stop_for_good(&mut self, host: ServerId, end: End) {
        self.lasting.dead.insert(host);
        if self.servers[&host].is_up() {
            self.end(host, end);
        }
    }

    fn reboot(&mut self, host: ServerId) {
        if self.servers[&host].is_up() {
            self.end(host, End::Power(Keep::None));
            let back = self.random.within(200 * MS..2 * SECOND);
            self.queue.put(back, Event::Start(host));
        }
    }

    fn start_cold(&mut self, off: &BTreeSet<ServerId>) {
        for host in self.servers.keys().copied().collect::<Vec<_>>() {
            if off.contains(&host) {
                self.stop_for_good(host, End::Power(Keep::None));
            } else {
                self.reboot(host);
            }
        }
        self.lose_leader(SECOND);
    }
}
