//! The clients of one export: those that are connected, and those that were cut off and may reconnect.
//!
//! A client that reconnects still has its cache. If the volume's contents may have changed in between, it is *stale*,
//! and all its requests fail (INV-CONTINUITY).
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use serde::{Deserialize, Serialize};

use super::peer::Peer;

/// Connections that are remembered after they were cut. The oldest is forgotten.
const ABSENT_MAX: usize = 256;

/// Identifies a volume's contents for as long as no other writer attaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) cluster: String,
    pub(super) volume: u64,
    /// Zero if the attachment is not exclusive, or the cluster is below feature level 3.
    pub(super) tenure: u64,
    /// The attached snapshot's id, or zero for the live volume.
    #[serde(default)]
    pub(super) snapshot: u64,
}

/// One connection.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    peer: Peer,
    is_stale: bool,
    /// `None` once the connection was cut.
    #[serde(skip)]
    connection: Option<u64>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Roster {
    /// The export's name, of which the roster's file name is only a hash.
    #[serde(default)]
    pub(super) export: String,
    pub(super) contents: Contents,
    /// Whether the gateway has neither released nor lost its attachment.
    pub(super) is_held: bool,
    /// Whether no new client has arrived since the contents changed.
    #[serde(default)]
    pub(super) is_vacant: bool,
    /// The largest size that a client has been told.
    #[serde(default)]
    pub(super) size_bytes: u64,
    entries: Vec<Entry>,
    /// The export's request count when its current client arrived.
    #[serde(skip)]
    first_request: u64,
}

/// How a connection was received.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    New,
    Reconnected,
    Stale,
}

impl Roster {
    /// Records an attachment that has found `contents`.
    pub(super) fn attached(&mut self, contents: Contents) {
        let old = &self.contents;
        if (&old.cluster, old.volume) != (&contents.cluster, contents.volume)
            || old.tenure != 0 && old.tenure != contents.tenure
            || old.snapshot != 0 && old.snapshot != contents.snapshot
        {
            self.invalidate();
        }
        self.is_vacant |= self.contents != contents;
        (self.contents, self.is_held) = (contents, true);
    }

    /// Makes every present client stale. Its connections continue until they end.
    pub(super) fn invalidate(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.is_stale = true);
    }

    /// Forgets the absent clients that `are_gone`.
    pub(super) fn prune(&mut self, are_gone: impl Fn(Peer) -> bool) {
        self.entries.retain(|entry| entry.connection.is_some() || !are_gone(entry.peer));
    }

    pub(super) fn is_needed(&self) -> bool {
        self.is_held || !self.entries.is_empty()
    }

    /// Whether a client that was cut off could continue.
    pub(super) fn is_awaited(&self) -> bool {
        self.entries.iter().any(|entry| entry.connection.is_none() && !entry.is_stale)
    }

    /// Whether such a client is a process, and so known to be still running.
    pub(super) fn awaits_process(&self) -> bool {
        self.entries.iter().any(|e| e.connection.is_none() && !e.is_stale && e.peer.is_process())
    }

    /// Whether a client is connected or could continue.
    pub(super) fn has_clients(&self) -> bool {
        self.entries.iter().any(|entry| !entry.is_stale)
    }

    /// Whether `peer` may connect during a handover. The source admits no new client, and the destination one.
    pub(super) fn admits(&self, peer: Peer, requests: u64, is_destination: bool) -> bool {
        let has = |is_stale| self.entries.iter().any(|e| e.peer == peer && e.is_stale == is_stale);
        self.absent(peer).is_some()
            || has(false) && self.rival(peer, requests).is_none()
            || is_destination && self.is_vacant && !has(true)
    }

    /// Whether the next connection of `peer` would be stale.
    pub(super) fn returns_stale(&self, peer: Peer) -> bool {
        self.absent(peer).is_some_and(|at| self.entries[at].is_stale)
    }

    fn absent(&self, peer: Peer) -> Option<usize> {
        self.entries.iter().position(|entry| entry.peer == peer && entry.connection.is_none())
    }

    /// The client that keeps `peer` from an export for one client, which has served `requests` so far.
    pub(super) fn rival(&self, peer: Peer, requests: u64) -> Option<Peer> {
        if self.absent(peer).is_some() {
            return None;
        }
        let is_rival = |entry: &&Entry| match entry.connection {
            _ if entry.is_stale => false,
            // Only a process is known to be still there.
            None => entry.peer.is_process(),
            // A client opens all its connections before its first request.
            Some(_) => entry.peer != peer || !peer.is_process() && requests != self.first_request,
        };
        self.entries.iter().find(is_rival).map(|entry| entry.peer)
    }

    /// Enters a connection. If it `is_sole`, other absent clients become stale.
    pub(super) fn arrive(&mut self, id: u64, peer: Peer, requests: u64, is_sole: bool) -> Arrival {
        if self.entries.iter().all(|entry| entry.connection.is_none() || entry.is_stale) {
            self.first_request = requests;
        }
        if let Some(entry) = self.absent(peer).map(|at| &mut self.entries[at]) {
            entry.connection = Some(id);
            return if entry.is_stale { Arrival::Stale } else { Arrival::Reconnected };
        }
        let absent = self.entries.iter_mut().filter(|entry| entry.connection.is_none());
        absent.for_each(|entry| entry.is_stale |= is_sole);
        self.entries.push(Entry { peer, is_stale: false, connection: Some(id) });
        self.is_vacant = false;
        Arrival::New
    }

    /// Ends a connection. Unless its client `has_left` for good, it may reconnect.
    pub(super) fn depart(&mut self, id: u64, has_left: bool) {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.connection == Some(id)) else {
            return;
        };
        entry.connection = None;
        let own = entry.peer;
        self.prune(|peer| has_left && peer == own);
        let mut absent =
            (0..self.entries.len()).filter(|&at| self.entries[at].connection.is_none());
        if let Some(oldest) = absent.next().filter(|_| absent.count() >= ABSENT_MAX) {
            self.entries.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn process(pid: i32) -> Peer {
        Peer::Process { pid, start: 1 }
    }

    fn contents(tenure: u64) -> Contents {
        Contents { cluster: "c".to_owned(), volume: 1, tenure, snapshot: 0 }
    }

    proptest! {
        /// The model holds the contents that each client has cached, and its connection.
        #[test]
        fn exactly_the_clients_that_missed_a_change_are_stale(steps in vec((0..5_u8, 0..3_i32), 0..60)) {
            let (mut roster, mut tenure) = (Roster::default(), 1);
            let mut model: [(Option<u64>, Option<u64>); 3] = Default::default();
            roster.attached(contents(tenure));
            for (id, (step, pid)) in (0..).zip(steps) {
                let (cached, connection) = &mut model[pid as usize];
                match (step, *connection) {
                    (0, None) => {
                        let is_stale = roster.arrive(id, process(pid), 0, false) == Arrival::Stale;
                        prop_assert_eq!(is_stale, *cached.get_or_insert(tenure) != tenure);
                        *connection = Some(id);
                    }
                    (1 | 2, Some(open)) => {
                        roster.depart(open, step == 1);
                        (*cached, *connection) = (cached.filter(|_| step == 2), None);
                    }
                    (3 | 4, _) => {
                        roster = serde_json::from_str(&serde_json::to_string(&roster).unwrap()).unwrap();
                        tenure += u64::from(step == 4);
                        roster.attached(contents(tenure));
                        model = model.map(|(cached, _)| (cached, None));
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn a_destination_admits_one_new_client_even_across_a_restart() {
        let mut roster = Roster::default();
        let admitted = |roster: &Roster| [1, 2, 3].map(|pid| roster.admits(process(pid), 0, true));
        roster.attached(contents(1));
        assert!(!roster.admits(process(1), 0, false), "a source admits nobody");
        roster.arrive(1, process(1), 0, false);
        roster.attached(contents(2));
        assert_eq!(admitted(&roster), [false, true, true], "the first client has an old cache");
        roster.depart(1, true);
        roster.arrive(2, process(2), 0, false);
        assert_eq!(admitted(&roster), [false, true, false]);
        roster = serde_json::from_str(&serde_json::to_string(&roster).unwrap()).unwrap();
        roster.attached(contents(2));
        assert_eq!(admitted(&roster), [false, true, false]);
        roster.prune(|_| true);
        assert_eq!(admitted(&roster), [false; 3], "INV-HANDOVER");
    }

    #[test]
    fn one_client_may_have_several_connections_and_keeps_its_place_while_it_is_cut_off() {
        let mut roster = Roster::default();
        roster.arrive(1, process(1), 0, true);
        assert_eq!([1, 2].map(|pid| roster.rival(process(pid), 9)), [None, Some(process(1))]);
        roster.depart(1, false);
        assert_eq!([1, 2].map(|pid| roster.rival(process(pid), 9)), [None, Some(process(1))]);
        roster.prune(|_| true);

        let remote = Peer::Host([192, 0, 2, 1].into());
        roster.arrive(2, remote, 9, true);
        assert_eq!([9, 10].map(|requests| roster.rival(remote, requests)), [None, Some(remote)]);
        roster.depart(2, false);
        assert_eq!(roster.rival(process(2), 10), None, "a dead host must not block the export");
        roster.arrive(3, process(2), 10, true);
        assert_eq!(roster.arrive(4, remote, 10, true), Arrival::Stale);
    }
}
