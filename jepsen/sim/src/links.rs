//! Links that fail for one client or only for large frames, and the rule that health names stuck requests.

use std::collections::BTreeMap;

use tidewater_proto::{ids::ServerId, rpc};

use crate::{
    meta::VOLUME,
    nemesis::Ending,
    net::Site,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// Mean interval between link faults.
const BETWEEN: Micros = 25 * SECOND;
/// Ten seconds, and the rounding and the transit time of a report.
const STUCK_AFTER: Micros = 10 * SECOND + 5 * MS;
/// TCP gives up on unacknowledged data within this time.
pub(crate) const TCP_TIMEOUT: Micros = 5 * SECOND;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    Fault,
    CloseStalled,
}

#[derive(Default)]
pub(crate) struct Links {
    enabled: bool,
    /// The requests in each client's last heartbeat, and the leader's term, if the heartbeat was sure to arrive.
    sent: BTreeMap<u32, (u64, Vec<rpc::StuckRequests>)>,
    verified: u64,
}

impl World {
    /// Adds link faults and the check of stuck requests to the run.
    pub fn break_links(&mut self) {
        self.links.enabled = true;
        for step in [Step::Fault, Step::CloseStalled] {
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
        let number = self.random.bits();
        let directions = self.random.within(0..3) as usize;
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

    /// Checks what health made of a client's previous heartbeat, and remembers the one that it sends now.
    pub(crate) fn observe_client_heartbeat(
        &mut self,
        client: u32,
        request: &rpc::SessionHeartbeats,
        is_repeated: bool,
    ) {
        self.check_reported(client);
        // A repeated call carries the ages that the requests had at its first attempt.
        if self.links.enabled
            && !is_repeated
            && self.meta.down_until < self.queue.now()
            && self.net.frame_faults.lost == 0
            && !self.net.is_cut(Site::Client(client), Site::Meta)
        {
            self.links.sent.insert(client, (self.meta.term, request.stuck.clone()));
        }
    }

    /// Requires the findings to count each overdue request of an attached client whose last heartbeat reached this
    /// leader. A finding names the oldest request to a server, and the number that wait for that server.
    fn check_reported(&mut self, client: u32) {
        let now = self.queue.now();
        let meta = &self.meta;
        let Some((term, sent)) = self.links.sent.remove(&client) else { return };
        let own = &self.clients[client as usize];
        let Some(session) = &own.session else { return };
        if term != meta.term || meta.core.attachment(session.id()).is_none() {
            return;
        }
        let findings = meta.core.stuck_requests(now / MS);
        let is_named = |entry: &&rpc::StuckRequests| {
            let place = match entry.server {
                0 => "without a known server".to_owned(),
                server => format!("on {}", ServerId(server)),
            };
            let named = format!("{VOLUME}#{} {place} ({} waiting)", entry.index, entry.requests);
            findings.iter().any(|(subject, message)| subject == VOLUME && message.contains(&named))
        };
        let counted: u64 =
            sent.iter().filter(is_named).map(|entry| u64::from(entry.requests)).sum();
        let overdue = own.waits().filter(|&since| now >= since + STUCK_AFTER).count() as u64;
        if counted < overdue {
            self.fail(format!(
                "client {client} has {overdue} overdue requests and reported {sent:?}, but health has {findings:?}"
            ));
        }
        self.links.verified += overdue;
    }
}
