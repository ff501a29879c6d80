//! An export's last attachment and its clients, including those that were cut off and may reconnect.
//!
//! A client that reconnects still has its cache. If the volume's contents may have changed in between, the client is
//! *stale*, and all its requests fail (INV-CONTINUITY). The serde names are the state directory's format.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use serde::{Deserialize, Serialize};

use super::client_id::ClientId;

/// Maximum number of interrupted connections in a record. The oldest is forgotten.
const INTERRUPTED_MAX: usize = 256;

/// Identifies a volume's contents for as long as no other writer attaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContentVersion {
    pub(crate) cluster: String,
    pub(crate) volume: u64,
    /// Changes when the exclusive lock passes to another writer. Zero if the attachment is not exclusive, or the cluster
    /// is below feature level 3. The meta protocol also calls it `tenure`.
    #[serde(rename = "tenure")]
    pub(crate) lock_generation: u64,
    /// The attached snapshot's id, or zero for the live volume.
    #[serde(default)]
    pub(crate) snapshot: u64,
}

impl ContentVersion {
    pub(crate) fn is_exclusive(&self) -> bool {
        self.lock_generation != 0
    }
}

/// A connection that is open, or was interrupted and may be reopened.
#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    #[serde(rename = "peer")]
    client: ClientId,
    is_stale: bool,
    /// `None` once the connection was interrupted, and so after a restart.
    #[serde(skip)]
    connection: Option<u64>,
}

impl Entry {
    fn may_resume(&self) -> bool {
        self.connection.is_none() && !self.is_stale
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct ExportRecord {
    /// The export's name, of which the record's file name is only a hash.
    #[serde(default)]
    pub(super) export: String,
    #[serde(rename = "contents")]
    pub(crate) version: ContentVersion,
    /// Whether the gateway has neither released nor lost its attachment.
    pub(crate) is_held: bool,
    /// The id of that attachment's session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) session: Option<u64>,
    #[serde(skip)]
    pub(crate) is_from_this_run: bool,
    /// Whether no new client has connected since the version changed.
    #[serde(default, rename = "is_vacant")]
    pub(crate) awaits_first_client: bool,
    /// The largest size that was reported to a client.
    #[serde(default)]
    pub(crate) size_bytes: u64,
    /// Whether the last attach for a client that may reconnect found no volume with the export's name.
    #[serde(skip)]
    pub(crate) is_missing: bool,
    entries: Vec<Entry>,
    /// The export's request count when its current client connected.
    #[serde(skip)]
    first_request: u64,
}

/// How a connection relates to its client's earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ConnectionKind {
    New,
    /// It replaces an interrupted connection, and the client's cache is still valid.
    Resumed,
    /// It replaces an interrupted connection, but the contents may have changed since.
    Stale,
}

impl ExportRecord {
    /// Records an attachment that has found the volume at `version`.
    pub(crate) fn attached(&mut self, version: ContentVersion) {
        // The clients of a shared or read-only live volume expect other writers.
        let old = &self.version;
        if (&old.cluster, old.volume) != (&version.cluster, version.volume)
            || old.is_exclusive() && old.lock_generation != version.lock_generation
            || old.snapshot != 0 && old.snapshot != version.snapshot
        {
            self.invalidate();
        }
        self.awaits_first_client |= self.version != version;
        self.version = version;
        self.is_held = true;
        self.is_from_this_run = true;
        self.is_missing = false;
    }

    /// Marks every recorded client as stale. Open connections continue until they end.
    pub(crate) fn invalidate(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.is_stale = true);
    }

    /// Forgets the interrupted connections of each client that `is_gone`.
    pub(super) fn prune(&mut self, is_gone: impl Fn(ClientId) -> bool) {
        self.entries.retain(|entry| entry.connection.is_some() || !is_gone(entry.client));
    }

    pub(super) fn is_needed(&self) -> bool {
        self.is_held || !self.entries.is_empty()
    }

    /// Whether a client that was cut off could resume.
    pub(crate) fn awaits_reconnect(&self) -> bool {
        self.entries.iter().any(Entry::may_resume)
    }

    /// Whether such a client is a process, and so known to be still running.
    pub(crate) fn awaits_process(&self) -> bool {
        self.entries.iter().any(|entry| entry.may_resume() && entry.client.is_process())
    }

    /// Whether a client that is not stale is connected or could resume.
    pub(crate) fn has_clients(&self) -> bool {
        self.entries.iter().any(|entry| !entry.is_stale)
    }

    /// Whether `id` may connect while both hosts of a handover are attached (INV-HANDOVER).
    pub(crate) fn admits_in_handover(
        &self,
        id: ClientId,
        requests: u64,
        is_destination: bool,
    ) -> bool {
        let has = |is_stale| self.entries.iter().any(|e| e.client == id && e.is_stale == is_stale);
        // On either host, the present client may reconnect or add a connection.
        self.interrupted(id).is_some()
            || has(false) && self.other_client(id, requests).is_none()
            // Only the destination accepts a new client, once, and not one with an outdated cache.
            || is_destination && self.awaits_first_client && !has(true)
    }

    /// Whether the next connection of `client` would replace an interrupted connection.
    pub(crate) fn reconnects(&self, client: ClientId) -> bool {
        self.interrupted(client).is_some()
    }

    /// Whether the next connection of `client` would be stale.
    pub(crate) fn reconnects_stale(&self, client: ClientId) -> bool {
        self.interrupted(client).is_some_and(|at| self.entries[at].is_stale)
    }

    fn interrupted(&self, client: ClientId) -> Option<usize> {
        self.entries.iter().position(|entry| entry.client == client && entry.connection.is_none())
    }

    /// The client that excludes `client` from an export for one client, which has served `requests` so far.
    pub(crate) fn other_client(&self, client: ClientId, requests: u64) -> Option<ClientId> {
        if self.interrupted(client).is_some() {
            return None;
        }
        let is_other = |entry: &&Entry| match entry.connection {
            _ if entry.is_stale => false,
            // Only a process is known to be still running. A dead host must not block the export.
            None => entry.client.is_process(),
            // A user or an address may stand for several clients, but each opens all its connections before its
            // first request.
            Some(_) => {
                entry.client != client || !client.is_process() && requests != self.first_request
            }
        };
        self.entries.iter().find(is_other).map(|entry| entry.client)
    }

    /// Records the connection `id`. An export that `is_limited` has one client.
    pub(crate) fn connect(
        &mut self,
        id: u64,
        client: ClientId,
        requests: u64,
        is_limited: bool,
    ) -> ConnectionKind {
        if self.entries.iter().all(|entry| entry.connection.is_none() || entry.is_stale) {
            self.first_request = requests;
        }
        if let Some(entry) = self.interrupted(client).map(|at| &mut self.entries[at]) {
            entry.connection = Some(id);
            return if entry.is_stale { ConnectionKind::Stale } else { ConnectionKind::Resumed };
        }
        // The new client may write, so the caches of the interrupted clients become stale.
        let interrupted = self.entries.iter_mut().filter(|entry| entry.connection.is_none());
        interrupted.for_each(|entry| entry.is_stale |= is_limited);
        self.entries.push(Entry { client, is_stale: false, connection: Some(id) });
        self.awaits_first_client = false;
        ConnectionKind::New
    }

    /// Ends a connection, which counts as interrupted unless the client `has_left` deliberately.
    pub(crate) fn disconnect(&mut self, id: u64, has_left: bool) {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.connection == Some(id)) else {
            return;
        };
        entry.connection = None;
        let own = entry.client;
        self.prune(|client| has_left && client == own);
        let mut interrupted =
            (0..self.entries.len()).filter(|&at| self.entries[at].connection.is_none());
        if let Some(oldest) = interrupted.next().filter(|_| interrupted.count() >= INTERRUPTED_MAX)
        {
            self.entries.remove(oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn process(pid: i32) -> ClientId {
        ClientId::Process { pid, start: 1 }
    }

    fn version(generation: u64) -> ContentVersion {
        ContentVersion {
            cluster: "c".to_owned(),
            volume: 1,
            lock_generation: generation,
            snapshot: 0,
        }
    }

    proptest! {
        /// The model holds the contents that each client has cached, and its connection.
        #[test]
        fn exactly_the_clients_that_missed_a_change_are_stale(steps in vec((0..5_u8, 0..3_i32), 0..60)) {
            let (mut record, mut generation) = (ExportRecord::default(), 1);
            let mut model: [(Option<u64>, Option<u64>); 3] = Default::default();
            record.attached(version(generation));
            for (id, (step, pid)) in (0..).zip(steps) {
                let (cached, connection) = &mut model[pid as usize];
                match (step, *connection) {
                    (0, None) => {
                        let is_stale = record.connect(id, process(pid), 0, false) == ConnectionKind::Stale;
                        prop_assert_eq!(is_stale, *cached.get_or_insert(generation) != generation);
                        *connection = Some(id);
                    }
                    (1 | 2, Some(open)) => {
                        record.disconnect(open, step == 1);
                        (*cached, *connection) = (cached.filter(|_| step == 2), None);
                    }
                    (3 | 4, _) => {
                        record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
                        generation += u64::from(step == 4);
                        record.attached(version(generation));
                        model = model.map(|(cached, _)| (cached, None));
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn the_stored_format_is_stable() {
        let stored = concat!(
            r#"{"export":"e","contents":{"cluster":"c","volume":1,"tenure":7,"snapshot":0},"is_held":true,"#,
            r#""is_vacant":true,"size_bytes":9,"entries":[{"peer":{"user":5},"is_stale":true}]}"#,
        );
        assert_eq!(
            serde_json::to_string(&serde_json::from_str::<ExportRecord>(stored).unwrap()).unwrap(),
            stored
        );
    }

    #[test]
    fn a_destination_admits_one_new_client_even_across_a_restart() {
        let mut record = ExportRecord::default();
        let admitted = |record: &ExportRecord| {
            [1, 2, 3].map(|pid| record.admits_in_handover(process(pid), 0, true))
        };
        record.attached(version(1));
        assert!(!record.admits_in_handover(process(1), 0, false), "a source admits nobody");
        record.connect(1, process(1), 0, false);
        record.attached(version(2));
        assert_eq!(admitted(&record), [false, true, true], "the first client has an old cache");
        record.disconnect(1, true);
        record.connect(2, process(2), 0, false);
        assert_eq!(admitted(&record), [false, true, false]);
        record = serde_json::from_str(&serde_json::to_string(&record).unwrap()).unwrap();
        record.attached(version(2));
        assert_eq!(admitted(&record), [false, true, false]);
        record.prune(|_| true);
        assert_eq!(admitted(&record), [false; 3], "INV-HANDOVER");
    }

    #[test]
    fn a_client_may_have_several_connections_and_keeps_the_export_while_disconnected() {
        let mut record = ExportRecord::default();
        record.connect(1, process(1), 0, true);
        assert_eq!(
            [1, 2].map(|pid| record.other_client(process(pid), 9)),
            [None, Some(process(1))]
        );
        record.disconnect(1, false);
        assert_eq!(
            [1, 2].map(|pid| record.other_client(process(pid), 9)),
            [None, Some(process(1))]
        );
        record.prune(|_| true);

        let remote = ClientId::Host([192, 0, 2, 1].into());
        record.connect(2, remote, 9, true);
        assert_eq!(
            [9, 10].map(|requests| record.other_client(remote, requests)),
            [None, Some(remote)]
        );
        record.disconnect(2, false);
        assert_eq!(
            record.other_client(process(2), 10),
            None,
            "a dead host must not block the export"
        );
        record.connect(3, process(2), 10, true);
        assert_eq!(record.connect(4, remote, 10, true), ConnectionKind::Stale);
    }
}
