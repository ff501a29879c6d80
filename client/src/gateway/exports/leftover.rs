//! Releases the attachments of an earlier run that this run cannot take back by name: those of renamed volumes, of
//! snapshots, and all others that are not exclusive.

use std::time::Duration;

use tidewater_proto::{
    meta_client::{MetaCode, MetaError},
    rpc,
};
use tokio::time::sleep;

use crate::{
    cluster::Cluster,
    gateway::state::{ExportRecord, StateStore},
};

const POLL: Duration = Duration::from_secs(1);

pub(super) struct Leftover {
    export: String,
    cluster: String,
    session: u64,
}

impl Leftover {
    /// Returns `None` if this run has attached the export, or if the record's release did not store sessions.
    pub(super) fn find(store: &StateStore, export: &str) -> Option<Self> {
        store.read(export, |record| {
            let session = record.session.filter(|_| !record.is_from_this_run)?;
            let cluster = record.version.cluster.clone();
            Some(Self { export: export.to_owned(), cluster, session })
        })
    }

    /// Detaches the session once no client can return to it.
    pub(super) async fn release(self, store: &StateStore, cluster: Cluster) {
        let export = self.export.as_str();
        let is_recorded = |record: &ExportRecord| record.session == Some(self.session);
        loop {
            sleep(POLL).await;
            if store.read(export, |record| is_recorded(record) && record.is_from_this_run) {
                return;
            }
            if store.read(export, |record| is_recorded(record) && record.has_clients()) {
                continue;
            }
            match self.detach(&cluster).await {
                Err(error) if error.is_transient() => {}
                Err(error) if error.code != MetaCode::NotFound => {
                    tracing::warn!(export, %error, "cannot release the attachment of an earlier run");
                    return;
                }
                Ok(()) | Err(_) => break,
            }
        }
        store.update(export, |record| {
            if is_recorded(record) {
                record.is_held = false;
            }
        });
    }

    async fn detach(&self, cluster: &Cluster) -> Result<(), MetaError> {
        // Session ids are unique only within one cluster.
        if cluster.status(rpc::StatusRequest {}).await?.cluster == self.cluster {
            let request = rpc::DetachRequest { session: self.session, ..Default::default() };
            cluster.detach(request).await?;
        }
        Ok(())
    }
}
