//! Reconciles a record with the marks in the replicated state.
//!
//! A gateway owns its entries, and drops one only for a mark that is *forgotten*. A mark that is merely missing, as after
//! a metadata restore, is stored again. The marks of other gateways are a cache, which each reply replaces.

use tidewater_proto::rpc::{self, ClientState};

use super::{Absence, Entry, ExportRecord};
use crate::gateway::state::mark::{Identity, label};

/// A mark of another gateway, or of an earlier run whose state directory is lost.
#[derive(Debug)]
pub(super) struct ForeignMark {
    pub(super) id: u64,
    pub(super) identity: Identity,
    pub(super) label: String,
    pub(super) is_stale: bool,
    pub(super) size_bytes: u64,
}

impl ExportRecord {
    pub(in crate::gateway::state) fn request(&self, volume: &str) -> rpc::SyncClientsRequest {
        let describe = |entry: &Entry| rpc::ClientMark {
            id: entry.id,
            client: label(entry.client),
            identity: Identity::encode(entry.client, entry.aliases),
            volume_id: self.version.volume,
            tenure: self.version.lock_generation,
            snapshot: self.version.snapshot,
            size_bytes: self.size_bytes,
            state: if entry.is_stale { ClientState::Stale } else { ClientState::Current }.into(),
            replaces: entry.replaces.unwrap_or(0),
            ..rpc::ClientMark::default()
        };
        rpc::SyncClientsRequest {
            volume: volume.to_owned(),
            marks: self.entries.iter().map(describe).collect(),
            removed: self.removed.clone(),
            ..rpc::SyncClientsRequest::default()
        }
    }

    /// Applies the reply to `request`. The record may have changed in between. Returns whether it must be saved.
    pub(in crate::gateway::state) fn merge(
        &mut self,
        request: &rpc::SyncClientsRequest,
        reply: &rpc::SyncClientsReply,
    ) -> bool {
        let mut has_changed = self.is_replicated != reply.is_accepted;
        has_changed |= !request.removed.is_empty();
        self.is_replicated = reply.is_accepted;
        self.volume.clone_from(&request.volume);
        self.removed.retain(|id| !request.removed.contains(id));
        self.foreign.clear();
        for mark in &reply.marks {
            let state = mark.state();
            if let Some(entry) = self.entries.iter_mut().find(|entry| entry.id == mark.id) {
                entry.replaces = None;
                has_changed |= state == ClientState::Stale && !entry.is_stale;
                entry.is_stale |= state == ClientState::Stale;
                if state == ClientState::Forgotten && entry.connection.is_none() {
                    self.remove(|entry| entry.id == mark.id);
                    has_changed = true;
                }
            } else if let Some(identity) = self.foreign_identity(mark) {
                if reply.is_accepted && identity.has_exited() {
                    self.remove_mark(mark.id);
                    continue;
                }
                self.foreign.push(ForeignMark {
                    id: mark.id,
                    identity,
                    label: mark.client.clone(),
                    is_stale: state != ClientState::Current,
                    size_bytes: mark.size_bytes,
                });
            }
        }
        has_changed
    }

    /// Returns `None` for a mark that is this record's own, or is obsolete.
    fn foreign_identity(&self, mark: &rpc::ClientMark) -> Option<Identity> {
        let is_own = |entry: &Entry| entry.id == mark.id || entry.replaces == Some(mark.id);
        let is_obsolete = mark.state() == ClientState::Forgotten || self.removed.contains(&mark.id);
        Identity::decode(&mark.identity)
            .filter(|_| !is_obsolete && !self.entries.iter().any(is_own))
    }

    /// After an exclusive attach, takes over the previous gateway's clients, unless the volume has had another writer
    /// since the reply from `before` that attach.
    pub(crate) fn adopt(&mut self, before: &rpc::SyncClientsReply) {
        self.is_replicated = before.is_accepted;
        let generation = self.version.lock_generation;
        for mark in before.marks.iter().filter(|mark| mark.tenure != 0 && generation != 0) {
            // A new lock generation is the attach's token, and every exclusive attach raises the token by one.
            let is_unchanged = mark.tenure == generation
                || mark.tenure == before.tenure && generation == before.token + 1;
            let is_valid = is_unchanged
                && before.is_accepted
                && mark.volume_id == self.version.volume
                && mark.state() == ClientState::Current;
            if let Some(Identity { id: Some(client), aliases }) = self.foreign_identity(mark)
                && is_valid
            {
                let entry = Entry::new(client, aliases);
                self.take_over(mark.id, Entry { absence: Absence::Adopted, ..entry });
                self.size_bytes = self.size_bytes.max(mark.size_bytes);
            } else if let Some(foreign) = self.foreign.iter_mut().find(|own| own.id == mark.id) {
                foreign.is_stale = true;
            }
        }
    }

    /// Replaces a foreign mark with `entry`. Its old gateway then drops its own copy.
    pub(super) fn take_over(&mut self, mark: u64, mut entry: Entry) {
        self.foreign.retain(|foreign| foreign.id != mark);
        entry.replaces = Some(mark);
        self.entries.push(entry);
        self.needs_sync = true;
    }
}
