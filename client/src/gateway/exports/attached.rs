//! An export whose volume is attached, and the events that end its service.

use std::{rc::Rc, time::Duration};

use tidewater_proto::rpc::HandoverStage;
use tokio::time::Instant;

use super::{catalog::Catalog, handle::ExportHandle};
use crate::gateway::{
    config::ExportConfig,
    state::{ExportRecord, StateStore},
};

/// Time for the clients of a fenced export to receive `ESHUTDOWN` before their connections are closed.
const FENCED_GRACE: Duration = Duration::from_secs(2);
/// The least time for which the destination of a handover stays attached before its client arrives.
const FIRST_CLIENT_TIMEOUT: Duration = Duration::from_mins(1);

pub(super) struct Attached {
    pub(super) export: Rc<ExportHandle>,
    pub(super) is_offered: bool,
    since: Instant,
    /// Withdraws the export: its volume's name now refers to another volume, or its client has left during a handover.
    pub(super) is_superseded: bool,
    fenced_at: Option<Instant>,
    /// Whether the loss of writes has been recorded.
    has_lost_writes: bool,
}

/// Whether an attachment made with `a` satisfies `b`. The take-over policy matters only while attaching.
fn is_same(a: &ExportConfig, b: &ExportConfig) -> bool {
    (&a.volume, &a.program, &a.instance, a.mode) == (&b.volume, &b.program, &b.instance, b.mode)
}

impl Attached {
    pub(super) fn new(export: Rc<ExportHandle>) -> Self {
        Self {
            export,
            is_offered: false,
            since: Instant::now(),
            is_superseded: false,
            fenced_at: None,
            has_lost_writes: false,
        }
    }

    /// Whether the export is offered, and its session has nothing new to note.
    pub(super) fn is_settled(&self) -> bool {
        self.is_offered
            && !self.export.is_fenced()
            && self.export.has_lost_writes() == self.has_lost_writes
            && self.export.handover() == HandoverStage::None
    }

    /// Makes the export's clients stale once the attachment has lost writes.
    pub(super) fn note_loss(&mut self, store: &StateStore) {
        if self.export.has_lost_writes() && !self.has_lost_writes {
            self.has_lost_writes = true;
            store.update(self.export.name(), ExportRecord::invalidate);
        }
    }

    /// Records, once, that the attachment has ended, even by a clean handover. Returns its handover stage that time.
    pub(super) fn note_fence(&mut self, store: &StateStore) -> Option<HandoverStage> {
        if self.fenced_at.is_some() || !self.export.is_fenced() {
            return None;
        }
        let name = self.export.name();
        let stage = self.export.handover();
        if stage == HandoverStage::None {
            tracing::warn!(
                export = name,
                "fenced; withdrawing the export and disconnecting its clients"
            );
        } else {
            tracing::info!(export = name, "the handover has ended; disconnecting the clients");
        }
        self.fenced_at = Some(Instant::now());
        // Another writer may now change the contents that the clients have cached.
        store.update(name, |record| {
            record.invalidate();
            record.is_held = false;
        });
        Some(stage)
    }

    /// Returns whether the export's part in a handover is over. Closing a source then moves the lock, and closing a
    /// destination cancels the handover.
    pub(super) fn note_handover(&mut self, store: &StateStore) -> bool {
        let export = &self.export;
        let name = self.export.name();
        let stage = self.export.handover();
        if stage == HandoverStage::None {
            return false;
        }
        // A destination attaches during its client's handshake, before that client is recorded.
        let expects_client = stage == HandoverStage::Incoming
            && store.read(name, |record| record.awaits_first_client)
            && self.since.elapsed() < export.announced_for().max(FIRST_CLIENT_TIMEOUT);
        let is_abandoned = export.is_in_handover()
            && !expects_client
            && !store.read(name, ExportRecord::has_clients);
        self.is_superseded |= is_abandoned;
        is_abandoned || export.is_fenced()
    }

    /// Offers the export if it satisfies `wanted`, and withdraws it otherwise. Returns whether to close it now.
    pub(super) fn reconcile(
        &mut self,
        wanted: Option<&ExportConfig>,
        catalog: &Catalog,
        now: Instant,
    ) -> bool {
        let export = &self.export;
        let name = self.export.name();
        let is_wanted = wanted.is_some_and(|wanted| is_same(&export.config, wanted));
        let offer = is_wanted && !self.is_superseded && self.fenced_at.is_none();
        match (std::mem::replace(&mut self.is_offered, offer), offer) {
            (false, true) => catalog.offer(Rc::clone(export)),
            (true, false) => {
                tracing::info!(export = name, "export withdrawn; it closes with its last client");
                catalog.withdraw(export);
            }
            _ => {}
        }
        if self.fenced_at.is_some_and(|at| now >= at + FENCED_GRACE) {
            export.disconnect.cancel();
        }
        let is_unused = !offer && export.counters.is_idle();
        if is_unused {
            // A client that is still in its handshake must not start using the export.
            export.disconnect.cancel();
        }
        is_unused
    }
}
