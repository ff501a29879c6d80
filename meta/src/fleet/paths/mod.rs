//! Measures the paths between chunkservers (docs/internals/reachability.md).
//!
//! The leader orders every probe in a heartbeat reply, and receives its result in a later heartbeat. The results form one
//! [`Picture`], which placement, repair and `health` share.

pub(crate) mod clients;
mod path;
pub(crate) mod picture;
pub(crate) mod sides;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
};

use tidewater_proto::{ids::ServerId, rpc};

pub(crate) use self::picture::Picture;
use self::{
    path::{Failure, Path},
    picture::{Fault, Pair, pair},
};
use super::Millis;
use crate::state::ClusterState;

/// Minimum time between reviews. The planner may run after every commit.
const REVIEW_INTERVAL: Millis = 50;
/// Time between a server's routine probes, for each shard of the target.
const ROTATION_INTERVAL: Millis = 1_000;
/// Partners for a new server, and for a server with a failed path.
const FIRST_PARTNERS: usize = 2;
const PARTNERS: usize = 6;
/// A survey ends after this time, even if results are missing.
const SURVEY_TIMEOUT: Millis = 2_500;
/// The interval at which the surveys of a lasting fault are repeated.
const SURVEY_INTERVAL: Millis = 2_000;
/// A working path has a result within this time: one heartbeat to order the probe, and one to report it.
const PROMPT_RESULT: Millis = 500;
/// A primary's wait is over if it has not been reported for this long.
const WAIT_TTL: Millis = 600;
/// The interval between the probes for a primary that keeps waiting.
const WAIT_PROBE_INTERVAL: Millis = 1_000;
/// A primary's request to remove a member is decided without probes after this time.
const VERDICT_TIMEOUT: Millis = 3_000;
/// A server with a longer gap between heartbeats may have been too stalled to run or to answer a probe.
const STALL: Millis = 800;
/// Consecutive probes in each direction that clear the network of a primary's wait. Most single probes survive packet loss.
const VERDICT_PROBES: u8 = 6;
/// How long the failures of a silent server's paths are kept. A host that loses packets also misses heartbeats.
const LOSS_REMEMBERED_FOR: Millis = 15_000;
/// The servers whose probes must be refused to show that a process has exited. One refusal may come from a firewall.
const REFUSALS: usize = 2;
/// Entries of each kind that are read from one report.
const ENTRIES_MAX: usize = 256;

/// What the probes show about a primary's server and a member's server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathVerdict {
    /// Both directions have kept working since the primary began to wait, so the fault is not the network's.
    Works,
    /// A direction is broken, or a result is outstanding.
    Doubtful,
    /// Probes cannot tell, because a server is stalled or belongs to an earlier release.
    Unmeasurable,
}

/// A round of probes between one server and its partners.
#[derive(Clone, Debug)]
struct Survey {
    since: Millis,
    partners: Vec<ServerId>,
}

#[derive(Clone, Debug, Default)]
struct Node {
    takes_orders: bool,
    heard_at: Millis,
    /// Probes that were ordered before this time may have failed because the server was stalled.
    responsive_from: Millis,
    /// Probes that were ordered before this time may have failed because the server's link was saturated.
    uncongested_from: Millis,
    is_stalled: bool,
    /// The server's first survey has not ended.
    is_new: bool,
    /// The survey that decisions wait for.
    survey: Option<Survey>,
    /// When the latest survey with all [`PARTNERS`] began.
    surveyed_at: Option<Millis>,
    rotation_at: Millis,
    rotation_target: ServerId,
}

/// A primary on one server of a pair is waiting for a member on the other.
#[derive(Clone, Copy, Debug)]
struct Wait {
    since: Millis,
    reported_at: Millis,
    /// Whether slow probes during this wait have already triggered surveys.
    is_surveyed: bool,
}

/// The leader's probes. A new leader starts empty, and so treats every server as new.
#[derive(Clone, Debug, Default)]
pub(crate) struct Paths {
    /// The live servers that this leader has heard.
    nodes: BTreeMap<ServerId, Node>,
    /// Whether any server has ever accepted probe orders from this leader.
    has_probers: bool,
    /// Keyed by the probing server and its target.
    probes: BTreeMap<(ServerId, ServerId), Path>,
    waits: BTreeMap<Pair, Wait>,
    /// The paths that had failures when one of their ends fell silent, each with its expiry.
    suspended: BTreeMap<(ServerId, ServerId), (Path, Millis)>,
    reviewed_at: Option<Millis>,
    picture: Arc<Picture>,
}

impl Paths {
    /// Records a heartbeat. `is_returning` is set if the server has restarted, or was considered dead.
    pub(super) fn heard(&mut self, server: ServerId, is_returning: bool, now: Millis) {
        if is_returning {
            self.forget(server);
        }
        let node = self.nodes.entry(server).or_insert_with(|| Node {
            heard_at: now,
            responsive_from: now,
            is_new: true,
            rotation_at: now + ROTATION_INTERVAL,
            rotation_target: server,
            ..Node::default()
        });
        if now > node.heard_at + STALL {
            node.responsive_from = now;
        }
        node.heard_at = now;
        if node.is_new {
            let are_live =
                |(from, to): &Pair| self.nodes.contains_key(from) && self.nodes.contains_key(to);
            let resumed = self.suspended.extract_if(.., |key, _| are_live(key));
            self.probes.extend(resumed.map(|(key, (path, _))| (key, path)));
        }
    }

    pub(super) fn forget(&mut self, server: ServerId) {
        if let Some(node) = self.nodes.remove(&server) {
            let expiry = node.heard_at + LOSS_REMEMBERED_FOR;
            let own = self.probes.extract_if(.., |&(from, to), _| from == server || to == server);
            self.suspended
                .extend(own.filter_map(|(key, path)| Some((key, (path.history()?, expiry)))));
            self.waits.retain(|&(a, b), _| a != server && b != server);
        }
    }

    /// Takes the report in the heartbeat that `server` has just sent. Returns the servers that it must probe.
    pub(crate) fn exchange(
        &mut self,
        server: ServerId,
        report: &rpc::PathReport,
        now: Millis,
    ) -> Vec<ServerId> {
        let Some(node) = self.nodes.get_mut(&server) else { return Vec::new() };
        self.has_probers = true;
        if !node.takes_orders {
            // Restart the survey: one that began at registration did not include probes from this server.
            node.takes_orders = true;
            node.survey = None;
            node.is_new = true;
        }
        node.is_stalled = report.stalled;
        if report.stalled {
            node.responsive_from = now + 1;
        }
        if report.saturated {
            node.uncongested_from = now + 1;
        }
        for result in report.results.iter().take(ENTRIES_MAX) {
            let failure = Failure { kind: result.fault(), port: result.port };
            if let Some(path) = self.probes.get_mut(&(server, ServerId(result.server))) {
                path.report((result.fault != 0).then_some(failure), now);
            }
        }
        for &member in report.silent.iter().take(ENTRIES_MAX) {
            self.note_wait(server, ServerId(member), now);
        }
        let own = self.probes.range_mut((server, ServerId(0))..=(server, ServerId(u64::MAX)));
        own.filter_map(|(&(_, to), path)| path.take_order(now).then_some(to)).collect()
    }

    /// Records that a primary on `server` is waiting for a replica on `other`.
    pub(crate) fn note_wait(&mut self, server: ServerId, other: ServerId, now: Millis) {
        if server == other || !self.nodes.contains_key(&server) || !self.nodes.contains_key(&other)
        {
            return;
        }
        if !self.waits.contains_key(&pair(server, other)) {
            for (from, to) in [(server, other), (other, server)] {
                if self.takes_orders(from) {
                    self.probes.entry((from, to)).or_default().want_run(VERDICT_PROBES);
                }
            }
        }
        let first = Wait { since: now, reported_at: now, is_surveyed: false };
        let wait = self.waits.entry(pair(server, other)).or_insert(first);
        wait.reported_at = now;
        let needed_since = wait.since.max(now.saturating_sub(WAIT_PROBE_INTERVAL));
        self.want_both(server, other, needed_since);
    }

    /// Asks for both directions to have probes from `time` or later.
    fn want_both(&mut self, a: ServerId, b: ServerId, time: Millis) {
        for (from, to) in [(a, b), (b, a)] {
            if self.takes_orders(from) {
                self.probes.entry((from, to)).or_default().want_since(time);
            }
        }
    }

    fn takes_orders(&self, server: ServerId) -> bool {
        self.nodes.get(&server).is_some_and(|node| node.takes_orders)
    }

    /// Whether each direction that can be probed has a result from `time` or later.
    fn is_measured_since(&self, a: ServerId, b: ServerId, time: Millis) -> bool {
        [(a, b), (b, a)].into_iter().all(|(from, to)| {
            !self.takes_orders(from)
                || self.probes.get(&(from, to)).is_some_and(|path| path.is_measured_since(time))
        })
    }

    fn has_fault(&self, a: ServerId, b: ServerId) -> bool {
        [(a, b), (b, a)].iter().any(|key| self.probes.get(key).and_then(Path::fault).is_some())
    }

    /// Whether a probe between two servers has failed since the last clean run.
    pub(super) fn has_failed_lately(&self, a: ServerId, b: ServerId) -> bool {
        [(a, b), (b, a)].iter().any(|key| self.probes.get(key).is_some_and(Path::has_failed_lately))
    }

    /// The servers that have refused the probes of two others, or of the only other one, since their last heartbeat.
    pub(super) fn refusing(&self) -> impl Iterator<Item = ServerId> + use<> {
        let mut refusals = BTreeMap::<ServerId, usize>::new();
        for (&(_, to), path) in &self.probes {
            let heard_at = self.nodes[&to].heard_at;
            if path.unconfirmed.is_some_and(|probe| {
                probe.failure.kind == rpc::PathFault::Refused && probe.ordered_at > heard_at
            }) {
                *refusals.entry(to).or_default() += 1;
            }
        }
        let needed = self.nodes.len().saturating_sub(1).min(REFUSALS);
        refusals.into_iter().filter(move |&(_, count)| count >= needed).map(|(server, _)| server)
    }

    /// Judges the paths between a primary on `server` and the member on `other` for which it is waiting.
    pub(crate) fn verdict(&self, server: ServerId, other: ServerId, now: Millis) -> PathVerdict {
        if self.has_fault(server, other) || !self.picture.works(server, other) {
            return PathVerdict::Doubtful;
        }
        let Some(primary) = self.nodes.get(&server) else {
            // The primary's own heartbeats are missing, which makes it the likelier culprit.
            return if self.takes_orders(other) {
                PathVerdict::Doubtful
            } else {
                PathVerdict::Unmeasurable
            };
        };
        let can_probe = |id| self.nodes.get(&id).is_some_and(|n| n.takes_orders && !n.is_stalled);
        let wait = self.waits.get(&pair(server, other));
        let Some(wait) = wait.filter(|_| can_probe(server) && can_probe(other)) else {
            return PathVerdict::Unmeasurable;
        };
        let paths = [(server, other), (other, server)].map(|key| self.probes.get(&key));
        // Further probes will either clear such a path or show that it is lossy.
        let has_failed = self.has_failed_lately(server, other);
        // A gap in the primary's heartbeats delays the probes, and may have the same cause as the wait.
        let deadline = wait.since.max(primary.responsive_from) + VERDICT_TIMEOUT;
        if has_failed || now > primary.heard_at + STALL {
            PathVerdict::Doubtful
        } else if paths.iter().all(|path| path.is_some_and(Path::has_finished_run)) {
            PathVerdict::Works
        } else if now < deadline {
            PathVerdict::Doubtful
        } else {
            PathVerdict::Unmeasurable
        }
    }

    /// The picture as of the last review.
    pub(crate) fn picture(&self) -> &Arc<Picture> {
        &self.picture
    }

    /// Whether the first probes of `server` are outstanding.
    pub(crate) fn is_unprobed(&self, server: ServerId) -> bool {
        self.has_probers && self.nodes.get(&server).is_some_and(|node| node.is_new)
    }

    /// Schedules probes and updates the picture. `live` holds the servers that are not dead.
    pub(crate) fn review(&mut self, state: &ClusterState, live: &BTreeSet<ServerId>, now: Millis) {
        if self.reviewed_at.is_some_and(|at| now < at + REVIEW_INTERVAL) {
            return;
        }
        self.reviewed_at = Some(now);
        let dead: Vec<_> = self.nodes.keys().copied().filter(|id| !live.contains(id)).collect();
        for server in dead {
            self.forget(server);
        }
        if !self.has_probers {
            return;
        }
        self.waits.retain(|_, wait| now < wait.reported_at + WAIT_TTL);
        self.suspended.retain(|_, (_, expiry)| now < *expiry);
        self.probes.retain(|_, path| !path.is_obsolete(now));

        // Start surveys before updating the picture, so that the picture never shows a new failure as already examined.
        let mut suspicious = self.confirm_failures();
        suspicious.extend(self.slow_waits(now));
        for (a, b) in suspicious {
            if !self.picture.is_isolated(a) && !self.picture.is_isolated(b) {
                self.examine(state, a, now);
                self.examine(state, b, now);
            }
        }
        self.introduce(state, live, now);
        self.end_surveys(now);
        self.picture = Arc::new(self.draw(state));
        self.repeat_surveys(state, now);
        self.rotate(state, now);
    }

    /// Counts the failed probes whose target has sent a heartbeat since the failure. Returns the paths that have just broken.
    ///
    /// The heartbeat is required because a killed server refuses probes before its heartbeats are missed.
    fn confirm_failures(&mut self) -> Vec<Pair> {
        let mut broken = Vec::new();
        for (&(from, to), path) in &mut self.probes {
            let ends = [&self.nodes[&from], &self.nodes[&to]];
            let target_heard_at = ends[1].heard_at;
            let Some(result) = path.unconfirmed.take_if(|u| target_heard_at > u.reported_at) else {
                continue;
            };
            // Saturation excuses a failure unless a primary is waiting: a primary does not wait for a link that makes progress.
            let is_waiting = self.waits.contains_key(&pair(from, to));
            let is_excused = ends.iter().any(|node| {
                result.ordered_at < node.responsive_from
                    || result.ordered_at < node.uncongested_from && !is_waiting
            });
            if !is_excused && path.fail(result) {
                broken.push((from, to));
            }
        }
        broken
    }

    /// The pairs with a waiting primary whose probes will probably time out. Surveying them now saves a second timeout.
    fn slow_waits(&mut self, now: Millis) -> Vec<Pair> {
        let is_slow = |&(a, b): &Pair, wait: &Wait| {
            !wait.is_surveyed
                && now >= wait.since + PROMPT_RESULT
                && !self.is_measured_since(a, b, wait.since)
        };
        let slow = self.waits.iter().filter(|(pair, wait)| is_slow(pair, wait));
        let slow: Vec<_> = slow.map(|(&pair, _)| pair).collect();
        for pair in &slow {
            self.waits.entry(*pair).and_modify(|wait| wait.is_surveyed = true);
        }
        slow
    }

    /// The servers after `server` in the order of their ids, wrapping around.
    fn after(&self, server: ServerId) -> impl Iterator<Item = (ServerId, &Node)> + Clone {
        let later = self.nodes.range((Bound::Excluded(server), Bound::Unbounded));
        later.chain(self.nodes.range(..server)).map(|(&id, node)| (id, node))
    }

    /// Up to `count` servers with which to test `server`. Those on its own host serve only if there are no others.
    fn partners(&self, state: &ClusterState, server: ServerId, count: usize) -> Vec<ServerId> {
        let is_useful = |&(id, node): &(ServerId, &Node)| {
            (node.takes_orders || self.takes_orders(server)) && !self.picture.is_isolated(id)
        };
        let others = self.after(server).filter(is_useful).map(|(id, _)| id);
        let remote = others.clone().filter(|&id| !share_host(state, server, id));
        let remote: Vec<_> = remote.take(count).collect();
        if remote.is_empty() { others.take(count).collect() } else { remote }
    }

    fn begin_survey(&mut self, server: ServerId, partners: Vec<ServerId>, now: Millis) {
        for &partner in &partners {
            self.want_both(server, partner, now);
        }
        if let Some(node) = self.nodes.get_mut(&server) {
            node.survey = Some(Survey { since: now, partners });
        }
    }

    /// Finds out whether `server` is to blame for a failure, unless a survey has just done so.
    fn examine(&mut self, state: &ClusterState, server: ServerId, now: Millis) {
        let Some(node) = self.nodes.get_mut(&server) else { return };
        if node.surveyed_at.is_none_or(|at| now >= at + SURVEY_TIMEOUT) {
            node.surveyed_at = Some(now);
            self.begin_survey(server, self.partners(state, server, PARTNERS), now);
        }
    }

    /// Begins the first survey of each new server.
    fn introduce(&mut self, state: &ClusterState, live: &BTreeSet<ServerId>, now: Millis) {
        let new = self.nodes.iter().filter(|(_, node)| node.is_new && node.survey.is_none());
        for server in new.map(|(&id, _)| id).collect::<Vec<_>>() {
            let partners = self.partners(state, server, FIRST_PARTNERS);
            // After an election, the first server to send a heartbeat has no partner until another server has sent one.
            if !partners.is_empty() || live.len() == self.nodes.len() {
                self.begin_survey(server, partners, now);
            }
        }
    }

    fn end_surveys(&mut self, now: Millis) {
        let is_over = |server: ServerId, Survey { since, partners }: &Survey| {
            let is_done = |&partner: &ServerId| {
                !self.nodes.contains_key(&partner)
                    || self.is_measured_since(server, partner, *since)
            };
            now >= since + SURVEY_TIMEOUT || partners.iter().all(is_done)
        };
        let running = self.nodes.iter().filter_map(|(&id, node)| Some((id, node.survey.as_ref()?)));
        let over: Vec<_> =
            running.filter(|&(id, survey)| is_over(id, survey)).map(|(id, _)| id).collect();
        for server in over {
            if let Some(node) = self.nodes.get_mut(&server) {
                node.survey = None;
                node.is_new = false;
            }
        }
    }

    /// Repeats surveys, so that a repaired server is no longer blamed.
    fn repeat_surveys(&mut self, state: &ClusterState, now: Millis) {
        for server in self.picture.affected() {
            for partner in self.partners(state, server, PARTNERS) {
                self.want_both(server, partner, now.saturating_sub(SURVEY_INTERVAL));
            }
        }
    }

    /// Lets each server probe the next one in turn, which finds faults on paths that carry no traffic.
    fn rotate(&mut self, state: &ClusterState, now: Millis) {
        let is_usable = |server| !self.picture.is_isolated(server);
        let mut turns = Vec::new();
        for (&server, node) in &self.nodes {
            if node.takes_orders && now >= node.rotation_at && is_usable(server) {
                let others = self.after(node.rotation_target).map(|(id, _)| id);
                let mut others = others.chain([node.rotation_target]);
                let target = others
                    .find(|id| *id != server && self.nodes.contains_key(id) && is_usable(*id));
                turns.extend(target.map(|target| (server, target)));
            }
        }
        for (server, target) in turns {
            let shards = state.servers.get(&target).map_or(1, |row| row.address.shards.len());
            self.probes.entry((server, target)).or_default().want();
            if let Some(node) = self.nodes.get_mut(&server) {
                node.rotation_target = target;
                node.rotation_at = now + ROTATION_INTERVAL * shards as Millis;
            }
        }
    }

    fn draw(&self, state: &ClusterState) -> Picture {
        let faults: BTreeMap<_, _> =
            self.probes.iter().filter_map(|(&key, path)| Some((key, path.fault()?))).collect();
        let surveys = self.nodes.iter().filter_map(|(&id, node)| Some((id, node.survey.as_ref()?)));
        Picture {
            isolated: self.blame(state, &faults),
            faults,
            examined: surveys.map(|(id, survey)| (id, survey.since)).collect(),
            waiting: self.waits.iter().map(|(&pair, wait)| (pair, wait.since)).collect(),
        }
    }

    /// The servers that have failed paths to at least two other hosts, and no working path to another host.
    fn blame(
        &self,
        state: &ClusterState,
        faults: &BTreeMap<Pair, Fault>,
    ) -> BTreeMap<ServerId, Fault> {
        let mut accused = BTreeMap::<ServerId, (Fault, Vec<ServerId>)>::new();
        for (&(from, to), &fault) in faults.iter().filter(|((a, b), _)| !share_host(state, *a, *b))
        {
            for (server, other) in [(from, to), (to, from)] {
                let (worst, others) = accused.entry(server).or_insert((fault, Vec::new()));
                worst.since = worst.since.min(fault.since);
                worst.is_lasting |= fault.is_lasting;
                worst.is_lossy |= fault.is_lossy;
                others.push(other);
            }
        }
        accused.retain(|&server, (_, others)| {
            let is_open = self.nodes[&server].survey.is_some() && !self.picture.is_isolated(server);
            let is_elsewhere =
                |&id: &ServerId| id != others[0] && !share_host(state, id, others[0]);
            !is_open && others.iter().any(is_elsewhere)
        });
        if accused.is_empty() {
            return BTreeMap::new();
        }
        for &(from, to) in self.probes.keys() {
            let works = self.is_measured_since(from, to, 0) && !self.has_fault(from, to);
            if works && !share_host(state, from, to) {
                // Every path of a lossy server passes a probe now and then, so only a clean run clears such a server.
                let is_clean = !self.has_failed_lately(from, to);
                for end in [from, to] {
                    if accused.get(&end).is_some_and(|(worst, _)| is_clean || !worst.is_lossy) {
                        accused.remove(&end);
                    }
                }
            }
        }
        // If no two hosts work together, no single one is to blame.
        if accused.len() == self.nodes.len() {
            return BTreeMap::new();
        }
        accused.into_iter().map(|(server, (worst, _))| (server, worst)).collect()
    }
}

/// Servers without a host label share no host.
fn share_host(state: &ClusterState, a: ServerId, b: ServerId) -> bool {
    let host = |server| state.servers.get(&server).map_or("", |row| row.topology.host.as_str());
    !host(a).is_empty() && host(a) == host(b)
}
