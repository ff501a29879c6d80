//! Looks up the exports that a handshake asks for, which may attach a volume or refuse a second client.

use std::{
    rc::{Rc, Weak},
    time::Duration,
};

use tidewater_proto::rpc::HandoverStage;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep},
};

use super::{Export, access::Access, ledger::Visitor, metrics::OpenSession, qemu::CommandLine};
use crate::{
    device::LocalBlockDevice,
    nbd::{ExportInfo, Lookup},
};

/// Time for the connection of a client that has just exited to end, before its successor is refused.
const EXIT_TIME: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

/// Receives a result, or the reason for a refusal, which is sent to the NBD client.
pub(super) type Reply<T> = oneshot::Sender<Result<T, String>>;

/// A request to the task that owns the exports.
pub(super) enum Demand<D> {
    /// Attach the named volume, unless it is already exported. An empty name stands for the only configured export.
    Export(String, Reply<Rc<Export<D>>>),
    /// List the names that are attached on demand.
    Names(Reply<Vec<String>>),
}

/// One connection's access to the exports.
pub(super) struct Catalog<D> {
    pub(super) demands: mpsc::Sender<Demand<D>>,
    /// Whether clients may ask for any volume.
    pub(super) exports_all: bool,
    pub(super) access: Access,
    /// The attached exports that the client may use. Their names can differ from those of their volumes.
    pub(super) offered: Vec<Weak<Export<D>>>,
    pub(super) has_default: bool,
    pub(super) visitor: Option<Visitor>,
}

/// The exports that answer one handshake option.
pub(super) struct Found<D> {
    pub(super) infos: Vec<ExportInfo>,
    /// Empty for a listing or a stale guest, which attach nothing.
    pub(super) exports: Vec<Rc<Export<D>>>,
}

impl<D: LocalBlockDevice> Catalog<D> {
    pub(super) async fn find(&self, lookup: Lookup) -> Result<Found<D>, String> {
        if let Lookup::Named(name) = &lookup
            && let Some(info) = self.for_stale_guest(name).await
        {
            return Ok(Found { infos: vec![info], exports: Vec::new() });
        }
        let is_named = lookup != Lookup::All;
        let found = self.look_up(lookup).await?;
        if let (Some(visitor), [export], true) = (&self.visitor, &found.exports[..], is_named) {
            admit(visitor, export).await.inspect_err(|why| {
                tracing::warn!(client = %visitor.peer, why, "refused a client");
            })?;
        }
        Ok(found)
    }

    /// Describes an export to a QEMU that has lost the volume, so that its requests fail at once. After a refusal, it
    /// would hang for its whole `reconnect-delay`, even while it exits.
    async fn for_stale_guest(&self, name: &str) -> Option<ExportInfo> {
        let visitor = self.visitor.as_ref()?;
        let size_bytes = visitor.stale_size(name)?;
        let command = CommandLine::of(visitor.peer.pid()?).await;
        // QEMU assumes that neither the size nor the features shrink.
        let info =
            ExportInfo { size_bytes, read_only: false, fast_zero: true, ..listed(name.to_owned()) };
        (command.guest_name().is_some() || command.reconnects_to(name)).then_some(info)
    }

    async fn look_up(&self, lookup: Lookup) -> Result<Found<D>, String> {
        let mut exports: Vec<_> = self.offered.iter().filter_map(Weak::upgrade).collect();
        if let Lookup::Named(name) = &lookup {
            exports.retain(|export| export.name() == name || name.is_empty() && self.has_default);
        }
        match lookup {
            Lookup::All if !self.exports_all => {
                let mut names = self.ask(Demand::Names).await?;
                names.retain(|name| {
                    self.access.may_demand(name) && exports.iter().all(|e| e.name() != name)
                });
                let attached = exports.iter().map(|export| export.info(self.has_default));
                let infos = attached.chain(names.into_iter().map(listed)).collect();
                Ok(Found { infos, exports: Vec::new() })
            }
            Lookup::Named(name) if name.is_empty() && !self.has_default => {
                Err("there is no default export; name a volume".to_owned())
            }
            Lookup::Named(name) if exports.is_empty() && !self.access.may_demand(&name) => {
                Err("no such export".to_owned())
            }
            Lookup::Named(name) => {
                let export = self.ask(|reply| Demand::Export(name, reply)).await?;
                if !self.access.allows(&export) {
                    return Err("no such export".to_owned());
                }
                Ok(Found { infos: vec![export.info(self.has_default)], exports: vec![export] })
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

/// Waits until the client may use `export`, or returns the reason for refusing it.
async fn admit<D: LocalBlockDevice>(visitor: &Visitor, export: &Export<D>) -> Result<(), String> {
    let deadline = Instant::now() + EXIT_TIME;
    // The export must not close meanwhile.
    let _waiting = OpenSession::new(export.counters());
    // libvirt's hook also announces migrations that never start QEMU, such as offline ones.
    if export.handover() == HandoverStage::Incoming
        && let Some(pid) = visitor.peer.pid()
        && CommandLine::of(pid).await.boots_guest()
    {
        return Err("another host holds the volume, and this guest is not migrating".to_owned());
    }
    while let Some(why) = visitor.refusal(export) {
        if Instant::now() >= deadline {
            return Err(why);
        }
        sleep(POLL).await;
    }
    if let Some(home) = export.home().filter(|_| visitor.needs_leader(export)) {
        let confirmed = home.call(|export| async move { export.device().confirm_handover().await });
        confirmed.await.transpose().map_err(|error| {
            format!(
                "cannot confirm that export {:?} has not moved to another host: {error}",
                export.name()
            )
        })?;
    }
    visitor.refusal(export).map_or(Ok(()), Err)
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
