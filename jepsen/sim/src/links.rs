//! Links that fail for one client or only for large frames, and the rule that health names stuck requests.
//!
//! The leader's side is production code. The clients' probes and heartbeats are modelled.

use std::collections::{BTreeMap, BTreeSet};

use tidewater_proto::{ids::ServerId, rpc};

use crate::{
    meta::{Call, VOLUME, VOLUME_ID},
    nemesis::Ending,
    net::Site,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// Mean interval between link faults.
const BETWEEN: Micros = 25 * SECOND;
const REPORT_INTERVAL: Micros = 500 * MS;
/// The age of a request at which the probe of its primary has failed.
const PROBED_AFTER: Micros = 1_500 * MS;
const REPORT_AFTER: Micros = 5 * SECOND;
/// Ten seconds, and the rounding and the transit time of a report.
const STUCK_AFTER: Micros = 10 * SECOND + 5 * MS;
/// TCP gives up on unacknowledged data within this time.
const TCP_TIMEOUT: Micros = 5 * SECOND;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Fault,
    Report,
    CloseStalled,
}

#[derive(Default)]
pub(crate) struct Links {
    /// The servers that failed each client's probes.
    unreachable: BTreeMap<u32, BTreeSet<ServerId>>,
    /// The requests in each client's last heartbeat, and the leader's term, if the heartbeat was sure to arrive.
    sent: BTreeMap<u32, (u64, Vec<rpc::StuckRequests>)>,
    verified: u64,
}

impl World {
    /// Adds link faults and the clients' reports to the run.
    pub fn break_links(&mut self) {
        for step in [Step::Fault, Step::Report, Step::CloseStalled] {
            self.queue.put(5 * SECOND, Event::Links(step));
        }
    }

    /// How often health was seen to name a request that had waited for 10 s.
    pub fn stuck_requests_verified(&self) -> u64 {
        self.links.verified
    }

    pub(crate) fn links_step(&mut self, step: Step) {
        let next = match step {
            Step::Fault => {
                if self.injecting {
                    self.inject_link_fault();
                }
                self.random.until_next(BETWEEN)
            }
            Step::Report => {
                for client in 0..self.clients.len() as u32 {
                    self.check_reported(client);
                    self.report_waits(client);
                }
                REPORT_INTERVAL
            }
            Step::CloseStalled => {
                for key in self.net.stalled() {
                    self.break_link(key, false);
                }
                TCP_TIMEOUT
            }
        };
        self.queue.put(next, Event::Links(step));
    }

    fn inject_link_fault(&mut self) {
        let servers: Vec<_> = self.servers.keys().copied().map(Site::Server).collect();
        let server = self.random.pick(&servers).expect("there are servers");
        let client = Site::Client(self.random.within(0..self.clients.len() as u64) as u32);
        let (near, far, only_large) = match self.random.within(0..4) {
            0 => (client, vec![server], false),
            1 => (client, vec![server], true),
            2 => (client, servers, false),
            _ => (server, servers, true),
        };
        let what = if only_large { "large frames" } else { "all frames" };
        self.note_fault(&format!("{what} are lost between {near:?} and {far:?}"));
        let (number, directions) = (self.random.bits(), self.random.within(0..3) as usize);
        for far in far {
            let both = [(near, far), (far, near)];
            for &(from, to) in [&both[..], &both[..1], &both[1..]][directions] {
                if only_large {
                    self.net.small_only.insert((from, to), number);
                } else {
                    self.net.cut(number, from, to);
                }
            }
        }
        let lasts = self.random.within(3 * SECOND..25 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::Heal(number)));
    }

    fn report_waits(&mut self, client: u32) {
        let Some(own) = &self.clients[client as usize].session else { return };
        let (now, site, session, volume) =
            (self.queue.now(), Site::Client(client), own.id.0, VOLUME_ID.0);
        let fails_probe = |id: &ServerId| {
            let server = Site::Server(*id);
            self.net.is_faulty(site, server)
                || self.net.is_faulty(server, site)
                || !self.servers[id].is_up()
        };
        let older = |age| own.waits().filter(move |&(since, ..)| now >= since + age);
        let unreachable = self.links.unreachable.entry(client).or_default();
        if older(PROBED_AFTER).any(|(.., primary)| primary.as_ref().is_some_and(fails_probe)) {
            unreachable.extend(self.servers.keys());
        }
        unreachable.retain(fails_probe);
        let stuck = older(REPORT_AFTER).map(|(since, index, primary)| rpc::StuckRequests {
            session,
            volume,
            index,
            server: primary.map_or(0, |server| server.0),
            waited_ms: (now - since) / MS,
            requests: 1,
            cause: rpc::StuckCause::Unanswered.into(),
        });
        let entry = |&ServerId(server)| rpc::UnreachableServer { session, volume, server };
        let request = rpc::SessionHeartbeats {
            sessions: vec![session],
            stuck: stuck.collect(),
            unreachable: unreachable.iter().map(entry).collect(),
            ..Default::default()
        };
        if self.meta.down_until < now
            && self.net.frame_faults.lost == 0
            && !self.net.is_cut(site, Site::Meta)
        {
            self.links.sent.insert(client, (self.meta.term, request.stuck.clone()));
        }
        self.call(site, Call::ClientHeartbeat(request.into()));
    }

    /// Requires a finding for each overdue request of an attached client whose last heartbeat reached this leader.
    fn check_reported(&mut self, client: u32) {
        let (now, meta) = (self.queue.now(), &self.meta);
        let Some((term, sent)) = self.links.sent.remove(&client) else { return };
        let Some(own) = &self.clients[client as usize].session else { return };
        if term != meta.term || meta.core.attachment(own.id).is_none() {
            return;
        }
        let findings = meta.core.stuck_requests(now / MS);
        let overdue: Vec<_> =
            own.waits().filter(|&(since, ..)| now >= since + STUCK_AFTER).collect();
        for (since, index, _) in overdue {
            let server = sent.iter().find(|entry| entry.index == index && entry.server != 0);
            let place =
                server.map(|entry| format!("on {}", ServerId(entry.server))).unwrap_or_default();
            let named = format!("{VOLUME}#{index} {place}");
            if findings
                .iter()
                .any(|(subject, message)| subject == VOLUME && message.contains(&named))
            {
                self.links.verified += 1;
            } else {
                let waited = (now - since) / MS;
                self.fail(format!("client {client} has waited {waited} ms for {named}, but health has {findings:?}"));
            }
        }
    }
}
