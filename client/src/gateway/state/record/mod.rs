//! An export's last attachment and its clients, including those that were cut off and may reconnect.
//!
//! A client that reconnects still has its cache. If the volume's contents may have changed in between, the client is
//! *stale*, and all its requests fail (INV-CONTINUITY). The serde names are the state directory's format.
//!
//! A user or an address may stand for several clients, so a new connection from that user or address does
//! not prove that the interrupted client has returned. The client's entry therefore *lasts* until an
//! operator clears its *mark*, the entry's copy in the replicated state.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

mod replication;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};

use self::replication::ForeignMark;
use super::{
    client_id::ClientId,
    mark::{Aliases, Identity, label},
    new_mark_id,
};

/// Maximum number of interrupted connections in a record. The oldest remains only in the replicated state.
const INTERRUPTED_MAX: usize = 256;
/// Maximum number of marks that wait for the leader to remove them. Beyond it, the oldest mark stays on the leader.
const REMOVED_MAX: usize = 512;

/// Identifies a volume's contents for as long as no other writer attaches it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ContentVersion {
    pub(crate) cluster: String,
    pub(crate) volume: u64,
    /// Changes when the exclusive lock passes to another writer. Zero if the attachment is not exclusive.
    /// The meta protocol also calls it `tenure`.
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
    /// The id of its mark in the replicated state.
    #[serde(default = "new_mark_id")]
    id: u64,
    /// The id of another gateway's mark that this entry replaces. Kept until the leader has confirmed the replacement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    replaces: Option<u64>,
    #[serde(rename = "peer")]
    client: ClientId,
    #[serde(default)]
    aliases: Aliases,
    is_stale: bool,
    /// The package's `prerm` expects this field last, and absent for a client that is connected or awaited.
    #[serde(default, skip_serializing_if = "Absence::is_cut_off")]
    absence: Absence,
    /// `None` once the connection was interrupted, and so after a restart.
    #[serde(skip)]
    connection: Option<u64>,
    /// Whether the open connection may come from a client other than the interrupted one.
    #[serde(skip)]
    lasts: bool,
    /// Whether a connection of the client has ended in this run of the gateway.
    #[serde(skip)]
    has_disconnected: bool,
}

/// Why an entry has no connection. Only a client that was cut off keeps its volume attached, or excludes others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Absence {
    #[default]
    CutOff,
    /// It was a client of the volume's previous gateway, and may never connect to this one.
    Adopted,
    /// Its connection was reset, either by the network or because the client was killed.
    Reset,
    /// A later connection with the same identity has been closed, so the client may have returned and left.
    MayHaveLeft,
}

impl Absence {
    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_cut_off(&self) -> bool {
        *self == Self::CutOff
    }
}

impl Entry {
    fn new(client: ClientId, aliases: Aliases) -> Self {
        Self {
            id: new_mark_id(),
            replaces: None,
            client,
            aliases,
            is_stale: false,
            absence: Absence::CutOff,
            connection: None,
            lasts: false,
            has_disconnected: false,
        }
    }

    /// Whether the client is connected or awaited, and not stale.
    fn is_active(&self) -> bool {
        !self.is_stale && self.absence == Absence::CutOff
    }

    fn may_resume(&self) -> bool {
        self.connection.is_none() && self.is_active()
    }
}

/// How a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Departure {
    /// The client is expected to reconnect.
    CutOff,
    /// The client may have been killed, or may reconnect.
    Reset,
    /// The client has closed the connection deliberately.
    Left,
    /// Like `Left`, after writing to an export that is limited to one client.
    LeftAfterWrites,
}

/// The reason why a client's next connection would be stale.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Staleness {
    /// The size that the client has seen.
    pub(crate) size_bytes: u64,
    /// Set if the connection may also come from a new client: the label of the mark that an operator must clear.
    pub(crate) lasting: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
pub(crate) struct ExportRecord {
    /// The export's name, of which the record's file name is only a hash.
    #[serde(default)]
    pub(super) export: String,
    /// The name under which the replicated state has the marks. Empty in a record of release 0.4.0.
    #[serde(default)]
    pub(crate) volume: String,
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
    /// Whether the leader stores the marks. Otherwise no operator could clear one, so no entry lasts.
    #[serde(default)]
    is_replicated: bool,
    /// The marks that the leader has yet to remove.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    removed: Vec<u64>,
    entries: Vec<Entry>,
    #[serde(skip)]
    foreign: Vec<ForeignMark>,
    /// Set by each change that the leader must learn of.
    #[serde(skip)]
    pub(super) needs_sync: bool,
    /// Whether the last handshake that met a lasting stale mark was refused.
    #[serde(skip)]
    pub(crate) has_refused: bool,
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
        self.needs_sync |= !self.entries.is_empty();
    }

    /// Marks every recorded client as stale. Open connections continue until they end.
    pub(crate) fn invalidate(&mut self) {
        self.entries.iter_mut().for_each(|entry| entry.is_stale = true);
        self.needs_sync |= !self.entries.is_empty();
    }

    /// Forgets the interrupted connections of each client that `is_gone`.
    pub(super) fn prune(&mut self, is_gone: impl Fn(ClientId) -> bool) {
        self.remove(|entry| entry.connection.is_none() && is_gone(entry.client));
    }

    fn remove(&mut self, is_obsolete: impl Fn(&Entry) -> bool) {
        let removed: Vec<_> = self.entries.extract_if(.., |entry| is_obsolete(entry)).collect();
        for id in removed.iter().flat_map(|entry| [Some(entry.id), entry.replaces]).flatten() {
            self.remove_mark(id);
        }
    }

    fn remove_mark(&mut self, id: u64) {
        if self.removed.len() >= REMOVED_MAX {
            self.removed.remove(0);
        }
        self.removed.push(id);
        self.needs_sync = true;
    }

    /// Whether the record must be saved.
    pub(super) fn is_needed(&self) -> bool {
        self.is_held || !self.entries.is_empty() || self.is_replicated && !self.removed.is_empty()
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_needed() && self.foreign.is_empty() && self.removed.is_empty()
    }

    /// Whether a client that was cut off could resume.
    pub(crate) fn awaits_reconnect(&self) -> bool {
        self.entries.iter().any(Entry::may_resume)
    }

    /// Whether such a client is a process, and so known to be still running.
    pub(crate) fn awaits_process(&self) -> bool {
        self.entries.iter().any(|entry| entry.may_resume() && entry.client.is_process())
    }

    /// The attachment that sends no heartbeats although its client may be running, because the gateway itself has cut
    /// that client off: now, if it `is_stopping`, or in an earlier run. A running gateway stays attached for a process.
    pub(super) fn kept_session(&self, is_stopping: bool) -> Option<u64> {
        let may_be_running = |entry: &Entry| {
            entry.may_resume()
                && (is_stopping || !entry.has_disconnected && !entry.client.is_process())
        };
        self.session.filter(|_| self.is_held && self.entries.iter().any(may_be_running))
    }

    /// Whether a client that is not stale is connected or could resume.
    pub(crate) fn has_clients(&self) -> bool {
        self.entries.iter().any(Entry::is_active)
    }

    /// Whether `id` may connect while both hosts of a handover are attached (INV-HANDOVER).
    pub(crate) fn admits_in_handover(&self, id: ClientId, is_destination: bool) -> bool {
        let own = || self.entries.iter().filter(|entry| entry.client == id);
        // On either host, the present client may reconnect or add a connection. A stale one only gets errors.
        own().any(|entry| entry.connection.is_none() && entry.is_stale)
            || own().any(Entry::is_active) && self.other_client(id).is_none()
            // Only the destination accepts a new client, once, and not one with an outdated cache.
            || is_destination && self.awaits_first_client && !own().any(|entry| entry.is_stale)
    }

    /// Whether the next connection of `client` would replace an interrupted connection.
    pub(crate) fn reconnects(&self, client: ClientId) -> bool {
        self.interrupted(client).is_some()
    }

    /// Whether `client` may stand for several clients, so that its entry must remain even after a reconnection has ended.
    pub(crate) fn is_ambiguous(&self, client: ClientId) -> bool {
        self.is_replicated && !client.is_process()
    }

    /// Whether this record's own entries determine if `client` is stale, regardless of the marks of other gateways.
    fn is_known(&self, client: ClientId) -> bool {
        let mut own = self.entries.iter().filter(|entry| entry.client == client);
        !self.is_ambiguous(client) && own.any(|entry| entry.connection.is_none() || !entry.is_stale)
    }

    /// Whether the verdict on `client` depends on a mark that an operator or another gateway may have changed.
    pub(crate) fn depends_on_leader(&self, client: ClientId, aliases: Aliases) -> bool {
        let is_foreign = self.foreign.iter().any(|mark| mark.identity.may_be(client, aliases));
        !self.is_known(client) && (is_foreign || self.staleness(client, aliases).is_some())
    }

    /// Returns `None` unless the next connection of `client` would be stale.
    pub(crate) fn staleness(&self, client: ClientId, aliases: Aliases) -> Option<Staleness> {
        let size_bytes = self.size_bytes;
        if self.is_known(client) {
            let is_stale = self.entries[self.interrupted(client)?].is_stale;
            return is_stale.then_some(Staleness { size_bytes, lasting: None });
        }
        let is_lasting = |entry: &&Entry| {
            let identity = Identity { id: Some(entry.client), aliases: entry.aliases };
            let may_be_absent = entry.connection.is_none() || entry.lasts;
            self.is_replicated
                && entry.is_stale
                && may_be_absent
                && identity.may_be(client, aliases)
        };
        if let Some(entry) = self.entries.iter().find(is_lasting) {
            return Some(Staleness { size_bytes, lasting: Some(label(entry.client)) });
        }
        let mark = self.stale_foreign_mark(client, aliases)?;
        let is_certain = client.is_process() && mark.identity.id == Some(client);
        let lasting = (!is_certain).then(|| mark.label.clone());
        Some(Staleness { size_bytes: mark.size_bytes, lasting })
    }

    fn stale_foreign_mark(&self, client: ClientId, aliases: Aliases) -> Option<&ForeignMark> {
        self.foreign.iter().find(|mark| mark.is_stale && mark.identity.may_be(client, aliases))
    }

    fn interrupted(&self, client: ClientId) -> Option<usize> {
        self.entries.iter().position(|entry| entry.client == client && entry.connection.is_none())
    }

    /// For an export that is limited to one client, the other client that keeps `client` from connecting.
    pub(crate) fn other_client(&self, client: ClientId) -> Option<ClientId> {
        if !self.is_ambiguous(client) && self.reconnects(client) {
            return None;
        }
        let is_other = |entry: &&Entry| match entry.connection {
            _ if !entry.is_active() => false,
            // Only a process is known to be still running. A dead host must not block the export.
            None => entry.client.is_process(),
            // A user or an address may stand for several clients, so each of its connections counts as one.
            Some(_) => entry.client != client || !client.is_process(),
        };
        self.entries.iter().find(is_other).map(|entry| entry.client)
    }

    /// Records the connection `id`. An export that `is_limited` has one client.
    pub(crate) fn connect(
        &mut self,
        id: u64,
        (client, aliases): (ClientId, Aliases),
        is_limited: bool,
    ) -> ConnectionKind {
        if let Some(staleness) = self.staleness(client, aliases) {
            if staleness.lasting.is_some() {
                return ConnectionKind::Stale;
            }
            let mark = self.stale_foreign_mark(client, aliases).map(|mark| mark.id);
            if let Some(mark) = mark.filter(|_| !self.reconnects(client)) {
                self.take_over(mark, Entry { is_stale: true, ..Entry::new(client, aliases) });
            }
        }
        let is_ambiguous = self.is_ambiguous(client);
        if let Some(entry) = self.interrupted(client).map(|at| &mut self.entries[at]) {
            entry.connection = Some(id);
            // Most resets come from a client that was killed, whose successors must not be locked out.
            entry.lasts = is_ambiguous && entry.absence != Absence::Reset;
            entry.absence = Absence::CutOff;
            if entry.is_stale {
                return ConnectionKind::Stale;
            }
            self.awaits_first_client = false;
            return ConnectionKind::Resumed;
        }
        // The new client may write, so the caches of the interrupted clients become stale.
        for entry in self.entries.iter_mut().filter(|entry| entry.connection.is_none()) {
            entry.is_stale |= is_limited || entry.absence == Absence::Adopted;
        }
        self.entries.push(Entry { connection: Some(id), ..Entry::new(client, aliases) });
        self.awaits_first_client = false;
        self.needs_sync = true;
        ConnectionKind::New
    }

    /// Ends the connection `id`.
    pub(crate) fn disconnect(&mut self, id: u64, departure: Departure) {
        let Some(entry) = self.entries.iter_mut().find(|entry| entry.connection == Some(id)) else {
            return;
        };
        entry.connection = None;
        entry.has_disconnected = true;
        let lasts = std::mem::take(&mut entry.lasts);
        let (mark, client) = (entry.id, entry.client);
        match departure {
            Departure::CutOff => {}
            Departure::Reset if lasts => entry.absence = Absence::MayHaveLeft,
            // A known process is local, so its reset cannot come from the network, and counts as leaving in the next arm.
            Departure::Reset if self.is_replicated && !client.is_process() => {
                entry.absence = Absence::Reset;
            }
            Departure::Reset | Departure::Left | Departure::LeftAfterWrites => {
                self.remove(|entry| entry.id == mark && !lasts);
                self.note_leaving(client, departure == Departure::LeftAfterWrites);
            }
        }
        self.needs_sync = true;
        let mut interrupted =
            (0..self.entries.len()).filter(|&at| self.entries[at].connection.is_none());
        if let Some(oldest) = interrupted.next().filter(|_| interrupted.count() >= INTERRUPTED_MAX)
        {
            self.entries.remove(oldest);
        }
    }

    /// Called when `client` has closed a connection. Updates the interrupted connections that have the same identity.
    fn note_leaving(&mut self, client: ClientId, has_written: bool) {
        let is_ambiguous = self.is_ambiguous(client);
        let is_sibling = |entry: &Entry| entry.client == client && entry.connection.is_none();
        let is_replicated = self.is_replicated;
        self.remove(|entry| {
            is_sibling(entry)
                && (!is_replicated || entry.absence == Absence::Reset && !entry.is_stale)
        });
        for entry in self.entries.iter_mut().filter(|entry| is_sibling(entry)) {
            entry.absence = Absence::MayHaveLeft;
            // If the writer was another client, the interrupted one has missed its writes.
            entry.is_stale |= is_ambiguous && has_written;
        }
    }
}
