//! Decides whether the volume must be served, which replicas must stay members, and what `health` must report.
//! Uses the true state of the network and the servers, never the leader's view of them.

use std::collections::BTreeSet;

use tidewater_client::{BlockError, Kind};
use tidewater_proto::{ids::ServerId, record::SegmentRecord};

use super::WRITER;
use crate::{content::SEGMENTS, meta::segment, net::Site, queue::MS, world::World};

/// Two servers, the lower id first.
pub(super) type Pair = (ServerId, ServerId);

/// Whether the subject of a finding includes `server`.
fn includes(subject: &str, server: ServerId) -> bool {
    subject.split([' ', ',']).any(|word| word == server.to_string())
}

impl World {
    /// Whether a connection that `from` dials now would carry every packet.
    fn is_sound(&self, from: Site, to: Site) -> bool {
        !self.net.is_faulty(from, to)
            && !self.net.is_faulty(to, from)
            && self.net.filters.rule(from, to).is_none()
            && !self.net.filters.is_lossy(from, to)
            && !self.net.filters.is_corrupting(from, to)
    }

    /// Whether one server can be the primary of a replica on the other. Each dials the other.
    fn work_together(&self, a: ServerId, b: ServerId) -> bool {
        let a = Site::Server(a);
        let b = Site::Server(b);
        a != b && self.is_sound(a, b) && self.is_sound(b, a)
    }

    /// The servers that run or are about to restart.
    fn living(&self) -> impl Iterator<Item = ServerId> {
        self.servers.keys().copied().filter(|server| !self.lasting.dead.contains(server))
    }

    /// The living servers that work, and that the leader hears without fail.
    fn usable(&self) -> impl Iterator<Item = ServerId> {
        let working = self.living().filter(|server| !self.lasting.impaired.contains(server));
        working.filter(|&server| self.is_sound(Site::Server(server), Site::Meta))
    }

    fn is_unreachable(&self, server: ServerId) -> bool {
        !self.living().any(|other| self.work_together(server, other))
    }

    /// Whether `server` can lead a set at its floor for the writer.
    fn can_serve(&self, server: ServerId) -> bool {
        self.usable().any(|usable| usable == server)
            && self.is_sound(Site::Client(WRITER), Site::Server(server))
            && (self.has_two_hosts()
                || self.usable().any(|other| self.work_together(server, other)))
    }

    /// Whether the volume must be served: each segment has a member with all acknowledged writes that can serve, or can
    /// be placed on one.
    pub(super) fn is_promised(&self) -> bool {
        // A starved leader cannot distinguish a broken link or disk from its own delays, so progress is promised
        // only if every faulty server is dead.
        let is_partly_broken =
            !self.broken_pairs().is_empty() || !self.living().all(|id| self.can_serve(id));
        if is_partly_broken && self.starvation.starves(Site::Meta) {
            return false;
        }
        let can_be_served = |index| {
            let Some(record) = self.meta.core.record(segment(index)) else {
                return self.living().any(|server| self.can_serve(server));
            };
            let current = record.members.iter().map(|member| member.server);
            let mut members = current.chain(self.recoveries.intact_former_members(record.segment));
            members.any(|server| self.lasting.stale != Some(server) && self.can_serve(server))
        };
        self.is_sound(Site::Client(WRITER), Site::Meta) && (0..SEGMENTS as u32).all(can_be_served)
    }

    /// Requires that sick hosts on a sound network keep running, and that `health` does not blame the network.
    pub(super) fn check_blame(&mut self) {
        if self.tally.failed_stores > 0 {
            self.fail("a server exits, although its disks are only full".to_owned());
        }
        let findings = self.meta.core.network_faults(self.queue.now() / MS);
        if !findings.is_empty() {
            self.fail(format!("NETWORK_FAULT blames a sound network: {findings:?}"));
        }
        let mut suspects = self.meta.core.servers_on_probation(self.queue.now() / MS);
        suspects.retain(|server| !self.lasting.impaired.contains(server));
        if !suspects.is_empty() {
            self.fail(format!("the sound {suspects:?} are on probation"));
        }
    }

    /// The starved servers whose heartbeats reach the leader.
    pub(super) fn starved_servers(&self) -> Vec<ServerId> {
        let is_starved = |&server: &ServerId| {
            let site = Site::Server(server);
            self.starvation.starves(site)
                && self.is_sound(site, Site::Meta)
                && self.servers[&server].is_up()
        };
        self.living().filter(is_starved).collect()
    }

    /// The servers that `CPU_STARVED` names now. Fails if one of them has enough CPU time.
    pub(super) fn named_as_starved(&mut self) -> Vec<ServerId> {
        let findings = self.meta.core.starved_servers(self.queue.now() / MS);
        let is_named = |&id: &ServerId| findings.iter().any(|(subject, _)| includes(subject, id));
        let named: Vec<_> = self.servers.keys().copied().filter(is_named).collect();
        if named.iter().any(|&server| !self.starvation.starves(Site::Server(server))) {
            self.fail(format!("CPU_STARVED names a sound server: {findings:?}"));
        }
        named
    }

    /// INV-SUM: corruption in transit is no I/O error while another path exists.
    pub(crate) fn check_request_error(&mut self, error: &BlockError) {
        if self.lasting.is_promised && error.kind == Kind::Corrupt {
            self.fail(format!("a request fails although a sound path exists: {error:?}"));
        }
    }

    /// INV-REACH: a sound member is removed neither for a primary that works with no other server, nor because another
    /// host is sick. INV-HELD: a pause causes no rebuild.
    pub(crate) fn check_evictions(&mut self, before: &SegmentRecord, after: &SegmentRecord) {
        if let Some(server) = self.lasting.pausing
            && after.learners.iter().any(|learner| learner.fresh)
        {
            self.fail(format!("INV-HELD: a pause on {server} causes a rebuild: {after:?}"));
        }
        let primary = after.primary_member().server;
        let mut removed = before.members.iter().filter(|m| after.member(m.replica).is_none());
        if self.lasting.is_faulty
            && self.lasting.is_connected
            && let Some(member) =
                removed.clone().find(|m| !self.lasting.impaired.contains(&m.server))
        {
            self.fail(format!("INV-REACH: the sound {} leaves {after:?}", member.server));
        }
        if !self.lasting.is_faulty || !self.is_unreachable(primary) || self.can_serve(primary) {
            return;
        }
        let is_sound = |server| self.servers[&server].is_registered() && self.can_serve(server);
        if let Some(member) = removed.find(|member| is_sound(member.server)) {
            self.fail(format!(
                "INV-REACH: {primary}, which no server can reach, evicts the sound {} from {}",
                member.server, after.segment
            ));
        }
    }

    /// The pairs of servers that send heartbeats, but cannot work together.
    fn broken_pairs(&self) -> Vec<Pair> {
        let is_heard = |&server: &ServerId| !self.net.is_cut(Site::Server(server), Site::Meta);
        let heard: Vec<_> = self.living().filter(is_heard).collect();
        let pairs = heard.iter().flat_map(|&a| heard.iter().map(move |&b| (a, b)));
        pairs.filter(|&(a, b)| a < b && !self.work_together(a, b)).collect()
    }

    /// The broken pairs that `health` must name. A starved process cannot judge a path, and a server on a full disk
    /// may not have started.
    pub(super) fn pairs_to_name(&self) -> Vec<Pair> {
        let mut pairs = self.broken_pairs();
        let is_impaired = |server| self.lasting.impaired.contains(&server);
        let can_judge = !self.starvation.starves(Site::Meta);
        pairs.retain(|&(a, b)| can_judge && !is_impaired(a) && !is_impaired(b));
        pairs
    }

    /// Whether packets are lost or corrupted between the pair, or lost on their way to the leader, so that probes pass at times.
    pub(super) fn is_intermittent(&self, (a, b): Pair) -> bool {
        let a = Site::Server(a);
        let b = Site::Server(b);
        let ways = [(a, b), (a, Site::Meta), (b, Site::Meta)];
        ways.iter().any(|&(x, y)| self.net.filters.is_lossy(x, y))
            || self.net.filters.is_corrupting(a, b)
    }

    /// The broken pairs that `NETWORK_FAULT` explains now. Fails if it names a server that has no fault.
    pub(super) fn named_pairs(&self) -> Result<BTreeSet<Pair>, String> {
        let findings = self.meta.core.network_faults(self.queue.now() / MS);
        let subjects: Vec<_> = findings.iter().map(|(subject, _)| subject.as_str()).collect();
        let broken = self.broken_pairs();
        let is_sound = |&server: &ServerId| {
            self.usable().any(|usable| usable == server)
                && broken.iter().all(|&(a, b)| a != server && b != server)
        };
        let mut sound = self.living().filter(is_sound);
        if let Some(server) = sound.find(|&id| subjects.iter().any(|subject| includes(subject, id)))
        {
            return Err(format!("NETWORK_FAULT names the sound {server}: {findings:?}"));
        }
        // One host that explains all the faults must be a subject by itself.
        let explains_all = |&server: &ServerId| {
            self.pairs_to_name().len() > 1
                && self.is_unreachable(server)
                && broken.iter().all(|&(a, b)| a == server || b == server)
        };
        let culprit = self.living().find(explains_all);
        let is_named = |&(a, b): &Pair| {
            subjects.iter().any(|subject| match culprit {
                Some(culprit) => *subject == culprit.to_string(),
                None => {
                    [a, b].iter().any(|end| *subject == end.to_string())
                        || includes(subject, a) && includes(subject, b)
                }
            })
        };
        Ok(broken.iter().copied().filter(is_named).collect())
    }
}
