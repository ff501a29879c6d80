//! An export whose volume is attached, and the events that end its service.

use std::{rc::Rc, time::Duration};

use tidewater_proto::rpc::HandoverStage;
use tokio::time::Instant;

use super::Shared;
use crate::gateway::{ExportConfig, Server, hosted::Hosted, ledger::Ledger, roster::Roster};

/// Time for the clients of a fenced export to receive `ESHUTDOWN` before their connections are closed.
const FENCED_GRACE: Duration = Duration::from_secs(2);
/// Time for which the destination of a handover stays attached before its client arrives.
const VACANCY: Duration = Duration::from_mins(1);

pub(super) struct Attached {
    pub(super) config: ExportConfig,
    pub(super) export: Shared,
    pub(super) is_offered: bool,
    since: Instant,
    /// The volume's name now refers to another volume, or its client has left during a handover.
    pub(super) is_superseded: bool,
    fenced_at: Option<Instant>,
    /// Whether the ledger knows that the attachment has lost writes.
    has_lost_writes: bool,
}

/// Whether an attachment made with `a` satisfies `b`. The take-over policy matters only while attaching.
fn is_same(a: &ExportConfig, b: &ExportConfig) -> bool {
    (&a.volume, &a.program, &a.instance, a.mode) == (&b.volume, &b.program, &b.instance, b.mode)
}

impl Attached {
    pub(super) fn new(config: ExportConfig, export: Shared) -> Self {
        Self {
            config,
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
        let device = self.export.device();
        self.is_offered
            && !device.is_fenced()
            && device.has_lost_writes() == self.has_lost_writes
            && self.export.handover() == HandoverStage::None
    }

    /// Makes the export's clients stale once the attachment has lost writes.
    pub(super) fn note_loss(&mut self, ledger: &Ledger) {
        if self.export.device().has_lost_writes() && !self.has_lost_writes {
            self.has_lost_writes = true;
            ledger.change(self.export.name(), Roster::invalidate);
        }
    }

    /// Records that the attachment has ended, if that is new. Returns the stage of its handover in that case.
    pub(super) fn note_fence(&mut self, ledger: &Ledger) -> Option<HandoverStage> {
        if self.fenced_at.is_some() || !self.export.device().is_fenced() {
            return None;
        }
        let (name, stage) = (self.export.name(), self.export.handover());
        if stage == HandoverStage::None {
            tracing::warn!(
                export = name,
                "fenced; withdrawing the export and disconnecting its clients"
            );
        } else {
            tracing::info!(export = name, "the handover has ended; disconnecting the clients");
        }
        self.fenced_at = Some(Instant::now());
        ledger.change(name, |roster| {
            roster.invalidate();
            roster.is_held = false;
        });
        Some(stage)
    }

    /// Returns whether the export's part in a handover is over. Closing a source then moves the lock, and closing a
    /// destination cancels the handover.
    pub(super) fn note_handover(&mut self, ledger: &Ledger) -> bool {
        let (export, name, stage) = (&self.export, self.export.name(), self.export.handover());
        if stage == HandoverStage::None {
            return false;
        }
        let expects_client = stage == HandoverStage::Incoming
            && ledger.is_vacant(name)
            && self.since.elapsed() < VACANCY;
        let is_deserted = export.is_moving() && !expects_client && !ledger.has_clients(name);
        self.is_superseded |= is_deserted;
        is_deserted || export.device().is_fenced()
    }

    /// Offers the export if it satisfies `wanted`, and withdraws it otherwise. Returns whether to close it now.
    pub(super) fn reconcile(
        &mut self,
        wanted: Option<&ExportConfig>,
        server: &Server<Hosted>,
        now: Instant,
    ) -> bool {
        let (export, name) = (&self.export, self.export.name());
        let is_wanted = wanted.is_some_and(|wanted| is_same(&self.config, wanted));
        let offer = is_wanted && !self.is_superseded && self.fenced_at.is_none();
        match (std::mem::replace(&mut self.is_offered, offer), offer) {
            (false, true) => server.add(Rc::clone(export)),
            (true, false) => {
                tracing::info!(export = name, "export withdrawn; it closes with its last client");
                server.withdraw(export);
            }
            _ => {}
        }
        if self.fenced_at.is_some_and(|at| now >= at + FENCED_GRACE) {
            export.disconnect();
        }
        let is_unused = !offer && export.counters().is_idle();
        if is_unused {
            // A client that is still in its handshake must not start using the export.
            export.disconnect();
        }
        is_unused
    }
}
