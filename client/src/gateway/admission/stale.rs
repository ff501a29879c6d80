//! Recognises a client whose cache is stale (INV-CONTINUITY), and explains the way forward.

use super::{Client, Target};
use crate::gateway::state::{ExportRecord, Staleness};

impl Client<'_> {
    pub(super) fn staleness(&self, name: &str) -> Option<Staleness> {
        let staleness = self.admission.store.read(name, |r| r.staleness(self.id, self.aliases));
        staleness.filter(|staleness| staleness.size_bytes != 0)
    }

    /// The export that this client has lost, if it is certain that the client is the stale one.
    pub(super) fn stale_process(&self, name: &str) -> Option<Target> {
        let staleness = self.staleness(name).filter(|staleness| staleness.lasting.is_none())?;
        Some(Target::Stale(name.to_owned(), staleness.size_bytes))
    }

    /// Like [`stale_process`](Self::stale_process), for a QEMU that would retry after a refusal.
    pub(super) async fn stale_qemu(&self, name: &str) -> Option<Target> {
        let stale = self.stale_process(name)?;
        let command = self.command_line().await;
        (command.guest_name().is_some() || command.reconnects_to(name)).then_some(stale)
    }

    /// The export that this client may have lost, if it cannot be told from a stale client. Asks the leader only if a
    /// mark concerns the client.
    pub(super) async fn lasting_mark(&self, name: &str) -> Option<Target> {
        let store = &self.admission.store;
        if store.read(name, |record| record.depends_on_leader(self.id, self.aliases)) {
            store.refresh(name).await;
        }
        let staleness = self.staleness(name).filter(|staleness| staleness.lasting.is_some())?;
        Some(Target::Stale(name.to_owned(), staleness.size_bytes))
    }

    /// Refuses every second NBD handshake that meets a lasting mark. Tools print the reason for a refusal, but not for a
    /// failed request. A guest that reconnects retries, and must then get errors instead of waiting.
    pub(crate) fn refuse_alternately(&self, name: &str) -> Result<(), String> {
        let take_turn = |record: &mut ExportRecord| {
            record.has_refused = !record.has_refused;
            record.has_refused
        };
        let is_lasting = self.staleness(name).is_some_and(|stale| stale.lasting.is_some());
        let is_refused = is_lasting
            && *self.is_refused.get_or_init(|| self.admission.store.update(name, take_turn));
        if is_refused { Err(self.explain_staleness(name)) } else { Ok(()) }
    }

    /// Logs and returns the reason why the client is not served.
    pub(super) fn explain_staleness(&self, name: &str) -> String {
        let why = match self.staleness(name).and_then(|staleness| staleness.lasting) {
            Some(mark) => {
                let volume = self.admission.store.read(name, |record| record.volume.clone());
                format!(
                    "the volume may have changed while client {mark} was disconnected, and this connection may come \
                     from that client; once it has stopped, run `tidewater attach forget {volume} {mark}`"
                )
            }
            None => {
                "the volume may have changed while this client was disconnected; restart the client"
                    .to_owned()
            }
        };
        tracing::warn!(export = name, client = %self.id, "{why}");
        why
    }
}
