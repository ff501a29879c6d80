//! The exports that are offered to new clients, and the queries that attach others on demand.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use futures::future::BoxFuture;
use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{handle::ExportHandle, loops::Remote};

/// Timeout for checking an on-demand export's name. It outlasts the lookup that the check causes.
const NAME_CHECK_TIMEOUT: Duration = Duration::from_secs(3);

/// Receives a result, or the reason for a refusal, which is sent to the client.
pub(super) type Reply<T> = oneshot::Sender<Result<T, String>>;

pub(crate) enum Query {
    Export(String, Reply<Rc<ExportHandle>>),
    Names(Reply<Vec<String>>),
    MayExist(String, Reply<bool>),
    IsReadOnly(String, Reply<bool>),
}

pub(crate) struct Catalog {
    offered: RefCell<Vec<Rc<ExportHandle>>>,
    /// Cleared once a second export is configured, attached or not. A client that reconnects without naming its export
    /// could otherwise be given a different volume.
    pub(crate) has_default: Cell<bool>,
    queries: mpsc::Sender<Query>,
}

impl Catalog {
    pub(crate) fn new() -> (Rc<Self>, mpsc::Receiver<Query>) {
        let (queries, receiver) = mpsc::channel(1);
        (
            Rc::new(Self { offered: RefCell::default(), has_default: Cell::new(true), queries }),
            receiver,
        )
    }

    pub(super) fn offer(&self, export: Rc<ExportHandle>) {
        self.offered.borrow_mut().push(export);
    }

    /// Stops offering an export. Its connected clients are unaffected.
    pub(super) fn withdraw(&self, export: &Rc<ExportHandle>) {
        self.offered.borrow_mut().retain(|offered| !Rc::ptr_eq(offered, export));
    }

    pub(crate) fn offered(&self) -> Vec<Rc<ExportHandle>> {
        self.offered.borrow().clone()
    }

    /// Returns the export `name`, after attaching its volume if necessary. An empty name selects the default export.
    pub(crate) async fn get(&self, name: String) -> Result<Rc<ExportHandle>, String> {
        self.ask(|reply| Query::Export(name, reply)).await
    }

    /// Lists the names that are attached on demand.
    pub(crate) async fn on_demand_names(&self) -> Result<Vec<String>, String> {
        self.ask(Query::Names).await
    }

    /// Whether `name` is an export, or the cluster cannot rule that out in time. Attaches nothing.
    pub(crate) async fn may_exist(&self, name: String) -> Result<bool, String> {
        self.ask(|reply| Query::MayExist(name, reply)).await
    }

    /// Whether the export `name` is configured to attach read-only. Attaches nothing.
    pub(crate) async fn is_read_only(&self, name: String) -> bool {
        self.ask(|reply| Query::IsReadOnly(name, reply)).await.unwrap_or(false)
    }

    /// Returns a check, for any loop to await later, of whether a new connection would reach `export`. A reload or a
    /// rename may have given its name to another volume.
    pub(crate) fn still_offers(
        self: &Rc<Self>,
        export: &Rc<ExportHandle>,
    ) -> BoxFuture<'static, bool> {
        let main_loop = Remote::here((Rc::clone(self), Rc::clone(export)));
        let check = |(catalog, export): (Rc<Self>, Rc<ExportHandle>)| async move {
            let found = timeout(NAME_CHECK_TIMEOUT, catalog.get(export.name().to_owned()));
            catalog.offered().iter().any(|offered| Rc::ptr_eq(offered, &export))
                && matches!(found.await, Ok(Ok(found)) if Rc::ptr_eq(&found, &export))
        };
        Box::pin(async move { main_loop.call(check).await == Some(true) })
    }

    async fn ask<T>(&self, query: impl FnOnce(Reply<T>) -> Query) -> Result<T, String> {
        let stopping = || "the gateway is stopping".to_owned();
        let (reply, answer) = oneshot::channel();
        self.queries.send(query(reply)).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?
    }
}
