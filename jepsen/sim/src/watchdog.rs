//! A model of a session's watchdog and heartbeats, with the timing of production: it probes the primaries that leave
//! requests unanswered and the servers that the leader asks about, and reports the results.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{
    ids::ServerId,
    rpc::{self, PathFault},
};

use crate::{
    client::Session,
    meta::{Call, VOLUME_ID},
    net::Site,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

const CHECK_INTERVAL: Micros = 100 * MS;
/// The age of a request at which its primary is probed, and the pause between rounds of probes.
const PROBE_AFTER: Micros = 500 * MS;
const PROBE_TIMEOUT: Micros = SECOND;
/// The age of a request at which it is reported as stuck.
const REPORT_AFTER: Micros = 5 * SECOND;
/// The intervals between heartbeats: ordinarily, while a request waits, and when there is news.
const PERIOD: Micros = 2 * SECOND;
const WAITING_GAP: Micros = 500 * MS;
const EARLY_GAP: Micros = 200 * MS;

#[derive(Debug)]
pub(crate) enum Step {
    Check,
    /// The orders in the reply to a heartbeat.
    Ordered(Vec<rpc::SessionProbeOrder>),
}

/// A probe whose result has been drawn, but is not known to the client before `ends_at`.
#[derive(Clone, Copy)]
struct Probe {
    ends_at: Micros,
    is_reached: bool,
    /// The frames that the session's own connection had delivered at the start.
    frames: u64,
}

/// Probes of the silent primaries and the unreachable servers, followed by the other members of the failed primaries.
struct Round {
    probes: BTreeMap<ServerId, Probe>,
    includes_members: bool,
}

#[derive(Default)]
pub(crate) struct Watchdog {
    unreachable: BTreeSet<ServerId>,
    round: Option<Round>,
    next_round_at: Micros,
    ordered: BTreeMap<ServerId, Probe>,
    /// The results of ordered probes, until a heartbeat takes them.
    probed: BTreeMap<ServerId, bool>,
    has_news: bool,
    sent_at: Micros,
}

/// The known primaries of the requests that are at least `age` old, with their segments.
fn silent_primaries(session: &Session, age: Micros, now: Micros) -> Vec<(ServerId, u32)> {
    let old = session.waits().filter(|&(since, ..)| now >= since + age);
    old.filter_map(|(_, segment, primary)| Some((primary?, segment))).collect()
}

impl World {
    pub(crate) fn watchdog_step(&mut self, client: u32, step: Step) {
        if let Step::Check = step {
            self.queue.put(CHECK_INTERVAL, Event::Watchdog { client, step: Step::Check });
        }
        let Some(session) = self.session(client) else { return };
        let id = session.id;
        let mut watchdog = std::mem::take(&mut session.watchdog);
        match step {
            Step::Check => {
                self.watch_links(client, &mut watchdog);
                self.send_heartbeat(client, &mut watchdog);
            }
            Step::Ordered(orders) => {
                let own = orders.into_iter().filter(|order| order.session == id.0);
                for target in own.filter_map(|order| Some(ServerId(order.server?.server))) {
                    watchdog
                        .ordered
                        .entry(target)
                        .or_insert_with(|| self.start_probe(client, target));
                }
            }
        }
        self.session(client).expect("no step ends the session").watchdog = watchdog;
    }

    fn watched(&self, client: u32) -> &Session {
        self.clients[client as usize].session.as_ref().expect("only a session has a watchdog")
    }

    fn start_probe(&mut self, client: u32, target: ServerId) -> Probe {
        let (took, fault) = self.probe(Site::Client(client), target, PROBE_TIMEOUT);
        Probe {
            ends_at: self.queue.now() + took,
            is_reached: fault == PathFault::None,
            frames: self.watched(client).frames_from(target),
        }
    }

    fn extend_round(&mut self, client: u32, round: &mut Round, targets: Vec<ServerId>) {
        for target in targets {
            round.probes.entry(target).or_insert_with(|| self.start_probe(client, target));
        }
    }

    fn watch_links(&mut self, client: u32, watchdog: &mut Watchdog) {
        let now = self.queue.now();
        let session = self.watched(client);
        let silent = silent_primaries(session, PROBE_AFTER, now);
        let Some(mut round) = watchdog.round.take() else {
            if now >= watchdog.next_round_at
                && !(silent.is_empty() && watchdog.unreachable.is_empty())
            {
                let known = watchdog.unreachable.iter().copied().filter(|&id| session.uses(id));
                let targets = known.chain(silent.iter().map(|&(primary, _)| primary)).collect();
                let mut round = Round { probes: BTreeMap::new(), includes_members: false };
                self.extend_round(client, &mut round, targets);
                watchdog.round = Some(round);
            }
            return;
        };
        if round.probes.values().any(|probe| now < probe.ends_at) {
            watchdog.round = Some(round);
            return;
        }
        // A server whose replies still arrive is only busy.
        let has_failed = |&(id, probe): &(&ServerId, &Probe)| {
            !probe.is_reached
                && (watchdog.unreachable.contains(id) || session.frames_from(*id) <= probe.frames)
        };
        let failed: BTreeSet<_> =
            round.probes.iter().filter(has_failed).map(|(&id, _)| id).collect();
        let is_new = |primary| failed.contains(primary) && !watchdog.unreachable.contains(primary);
        let segments = silent.iter().filter(|(primary, _)| is_new(primary));
        let members: Vec<_> =
            segments.flat_map(|&(_, segment)| session.servers_of(segment)).collect();
        if !round.includes_members && !members.is_empty() {
            round.includes_members = true;
            self.extend_round(client, &mut round, members);
            watchdog.round = Some(round);
            return;
        }
        watchdog.has_news |= failed != watchdog.unreachable;
        watchdog.unreachable = failed;
        watchdog.next_round_at = now + PROBE_AFTER;
    }

    fn send_heartbeat(&mut self, client: u32, watchdog: &mut Watchdog) {
        let now = self.queue.now();
        for (server, probe) in watchdog.ordered.extract_if(.., |_, probe| now >= probe.ends_at) {
            watchdog.probed.insert(server, probe.is_reached);
            watchdog.has_news = true;
        }
        let own = self.watched(client);
        let older = |age| own.waits().filter(move |&(since, ..)| now >= since + age);
        let gap = match (watchdog.has_news, older(PROBE_AFTER).next()) {
            (true, _) => EARLY_GAP,
            (false, Some(_)) => WAITING_GAP,
            (false, None) => PERIOD,
        };
        if now < watchdog.sent_at + gap {
            return;
        }
        watchdog.sent_at = now;
        watchdog.has_news = false;

        let session = own.id.0;
        let volume = VOLUME_ID.0;
        let stuck = older(REPORT_AFTER).map(|(since, index, primary)| rpc::StuckRequests {
            session,
            volume,
            index,
            server: primary.map_or(0, |server| server.0),
            waited_ms: (now - since) / MS,
            requests: 1,
            cause: rpc::StuckCause::Unanswered.into(),
        });
        let unreachable = |&ServerId(server)| rpc::UnreachableServer { session, volume, server };
        let result = |(ServerId(server), reached)| rpc::SessionProbeResult {
            session,
            volume,
            server,
            reached,
        };
        let request = rpc::SessionHeartbeats {
            sessions: vec![session],
            stuck: stuck.collect(),
            unreachable: watchdog.unreachable.iter().map(unreachable).collect(),
            takes_probe_orders: true,
            probed: std::mem::take(&mut watchdog.probed).into_iter().map(result).collect(),
            ..Default::default()
        };
        self.observe_client_heartbeat(client, &request);
        self.call(Site::Client(client), Call::ClientHeartbeat(client, request.into()));
    }

    /// Gives the leader a client's heartbeat, and sends the orders of its reply.
    pub(crate) fn hear_client(&mut self, client: u32, request: &rpc::SessionHeartbeats) {
        let now = self.queue.now() / MS;
        self.meta.core.client_heartbeat(request, now);
        let orders = self.meta.core.exchange_client_probes(request, now);
        if !orders.is_empty() && !self.net.is_cut(Site::Meta, Site::Client(client)) {
            self.queue.put(MS, Event::Watchdog { client, step: Step::Ordered(orders) });
        }
    }
}
