//! Keeps stray clients from using up the announcement of a handover (INV-HANDOVER).
//!
//! NBD carries no identity. A destination therefore refuses the processes that cannot be the migrating guest, and admits
//! a client that it cannot identify on trial.

use std::{rc::Rc, time::Duration};

use tidewater_proto::rpc::HandoverStage;
use tokio::time::Instant;

use super::{Client, attribution, count_writes};
use crate::gateway::exports::ExportHandle;

/// A client that stays longer counts as the guest, whose departure cancels the handover.
const PROBE_TIME_MAX: Duration = Duration::from_secs(30);

/// The connection of a client that may be a probe, to the destination of a handover.
pub(super) struct Trial {
    export: Rc<ExportHandle>,
    since: Instant,
    writes: u64,
}

impl Trial {
    pub(super) fn begin(export: &Rc<ExportHandle>) -> Self {
        Self {
            export: Rc::clone(export),
            since: Instant::now(),
            writes: count_writes(&export.stats),
        }
    }

    /// Whether the client, which has just left, has only looked at the volume.
    pub(super) fn was_probe(&self) -> bool {
        self.export.handover() == HandoverStage::Incoming
            && self.since.elapsed() < PROBE_TIME_MAX
            && count_writes(&self.export.stats) == self.writes
    }
}

impl Client<'_> {
    /// Fails if `export` is the destination of a handover, and this client cannot be the one that was announced.
    pub(super) async fn check_arrival(&self, export: &ExportHandle) -> Result<(), String> {
        if export.handover() != HandoverStage::Incoming {
            return Ok(());
        }
        let command = self.command_line().await;
        // libvirt's hook also announces migrations that never start QEMU, such as offline ones.
        if command
            .cannot_receive_migration(export.source_program().starts_with(attribution::PREFIX))
        {
            return Err("another host holds the volume, and this client is not a migrating guest"
                .to_owned());
        }
        self.may_be_probe.set(!command.is_guest_of(export.name()));
        Ok(())
    }
}
