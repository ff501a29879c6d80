//! Lets a connection ask for volumes that are not configured as exports.

use std::rc::Rc;

use tokio::sync::{mpsc, oneshot};

use super::{Export, access::Access};
use crate::nbd::{ExportInfo, Lookup};

/// Receives a result, or the reason for a refusal, which is sent to the NBD client.
pub(super) type Reply<T> = oneshot::Sender<Result<T, String>>;

/// A request to the task that owns the exports.
pub(super) enum Demand<D> {
    /// Attach the named volume, unless it is already exported.
    Export(String, Reply<Rc<Export<D>>>),
    /// List the names of all volumes.
    Names(Reply<Vec<String>>),
}

/// One connection's access to on-demand exports.
pub(super) struct Catalog<D> {
    pub(super) demands: mpsc::Sender<Demand<D>>,
    pub(super) access: Access,
    /// The names of the attached exports that the client may use. They can differ from the names of their volumes.
    pub(super) offered: Vec<String>,
}

/// The exports that answer one handshake option.
pub(super) struct Found<D> {
    pub(super) infos: Vec<ExportInfo>,
    /// Empty for a listing, which attaches nothing.
    pub(super) exports: Vec<Rc<Export<D>>>,
}

impl<D: crate::device::LocalBlockDevice> Catalog<D> {
    pub(super) async fn find(&self, lookup: Lookup) -> Result<Found<D>, String> {
        match lookup {
            Lookup::Named(name) if name.is_empty() => {
                Err("there is no default export; name a volume".to_owned())
            }
            Lookup::Named(name)
                if !self.offered.contains(&name) && !self.access.may_demand(&name) =>
            {
                Err("no such export".to_owned())
            }
            Lookup::Named(name) => {
                let export = self.ask(|reply| Demand::Export(name, reply)).await?;
                if !self.access.allows(&export) {
                    return Err("no such export".to_owned());
                }
                Ok(Found { infos: vec![export.info(false)], exports: vec![export] })
            }
            Lookup::All => {
                let mut names = match self.access.granted_volumes().await {
                    Some(names) => names,
                    None => self.ask(Demand::Names).await?,
                };
                names.retain(|name| self.access.matches(name));
                let infos = names.into_iter().map(listed).collect();
                Ok(Found { infos, exports: Vec::new() })
            }
        }
    }

    async fn ask<T>(&self, demand: impl FnOnce(Reply<T>) -> Demand<D>) -> Result<T, String> {
        let stopping = || "the gateway is stopping".to_owned();
        let (reply, answer) = oneshot::channel();
        self.demands.send(demand(reply)).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?
    }
}

/// An entry for `NBD_OPT_LIST`, which sends only the name and the description.
fn listed(name: String) -> ExportInfo {
    ExportInfo {
        name,
        description: String::new(),
        size_bytes: 0,
        read_only: true,
        fast_zero: false,
        multi_conn: false,
        sole: false,
    }
}
