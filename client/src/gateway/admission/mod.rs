//! Decides which client may use which export, for any protocol.
//!
//! A protocol calls [`Admission::identify`] for each connection, then [`Client::find`] for each export that the client
//! names, [`Client::connect`] when the client has chosen, and [`Client::disconnect`] at the end. All of this happens on
//! the main loop, so clients are admitted one at a time.

mod access;
mod arrival;
mod attribution;
mod qemu;
mod stale;

use std::{
    cell::{Cell, OnceCell},
    os::fd::OwnedFd,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_proto::{
    grants::{Right, VolumeNames},
    meta_client::MetaClient,
    rpc::HandoverStage,
    tls::{self, Caller},
};
use tokio::{
    task::spawn_local,
    time::{Instant, sleep},
};

pub(crate) use self::{access::Access, qemu::CommandLine};
use self::{
    arrival::Trial,
    attribution::{Attribution, VirtualMachine},
};
use super::{
    config::Settings,
    exports::{Catalog, ExportHandle},
    metrics::OpenSession,
    state::{Aliases, ClientId, ConnectionKind, Departure, ExportRecord, StateStore},
};
use crate::{
    cluster::Cluster,
    open::Mode,
    stats::{Op, VolumeStats},
};

/// Time for the connection of a client that has just exited to end, before its successor is refused.
const EXIT_TIME: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);
/// Pause between the attempts of [`Client::find_or_wait`].
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether a client has a right on the export with some name.
type Check = fn(&Access, &str, Right) -> bool;

pub(crate) struct Admission {
    pub(crate) catalog: Rc<Catalog>,
    pub(crate) settings: Rc<Settings>,
    store: Rc<StateStore>,
    /// Set if the cluster uses TLS.
    names: Option<VolumeNames>,
    /// Set if virtual machines count as programs.
    attribution: Option<Rc<Attribution>>,
}

/// The client behind one connection.
pub(crate) struct Client<'a> {
    pub(crate) admission: &'a Admission,
    id: ClientId,
    aliases: Aliases,
    access: Access,
    /// The offered exports that the client could use when it connected. Their names can differ from their volumes'.
    visible: Vec<Weak<ExportHandle>>,
    /// Whether an empty name selects an export.
    pub(crate) has_default: bool,
    recorded: Option<Recorded>,
    /// Whether a lasting mark refuses this handshake, which may look its export up several times.
    is_refused: OnceCell<bool>,
    /// Whether the export is the destination of a handover, and the client is not known to be a guest.
    may_be_probe: Cell<bool>,
    /// Why the requests fail, once the client is [`Admitted::Stale`].
    pub(crate) stale_reason: String,
    /// Set by a protocol if a network, and not only the client, can have closed the connection.
    pub(crate) was_reset: bool,
}

/// A connection that [`Client::connect`] has entered in its export's record.
struct Recorded {
    export: String,
    id: u64,
    kind: ConnectionKind,
    /// The volume's statistics and its writes so far, if the connection may have taken another client's place.
    writes: Option<(Arc<VolumeStats>, u64)>,
    trial: Option<Trial>,
}

fn has_hung_up(socket: &OwnedFd) -> bool {
    poll(&mut [PollFd::new(socket, PollFlags::RDHUP)], Some(&Timespec::default())) == Ok(1)
}

/// Resolves when a client that is kept waiting has closed its `socket`.
pub(crate) async fn hang_up(socket: &OwnedFd) {
    loop {
        sleep(RETRY_DELAY).await;
        if has_hung_up(socket) {
            return;
        }
    }
}

fn count_writes(stats: &VolumeStats) -> u64 {
    let ops = stats.snapshot().into_iter();
    ops.filter(|op| matches!(op.op, Op::Write | Op::Zero)).map(|op| op.count + op.errors).sum()
}

/// The export that a client has named, before the client is admitted.
pub(crate) enum Target {
    Export(Rc<ExportHandle>),
    /// The name and size in bytes of an export that the client has lost. Its volume is not attached for this connection.
    Stale(String, u64),
}

/// The access that an admitted client has to its export.
pub(crate) enum Admitted {
    /// The guard keeps the export from closing.
    Export(OpenSession, Rc<ExportHandle>),
    /// Every request must fail.
    Stale,
}

/// Why a client may not use, or no longer use, the export that it has chosen.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Denial {
    #[error("the export was withdrawn")]
    Withdrawn,
    #[error("the client's certificate no longer grants the volume")]
    GrantLost,
    #[error("the export has another client")]
    OtherClient,
}

impl Admission {
    /// Starts its tasks in the current `LocalSet`. Unusable credentials or endpoints are reported when exports attach.
    pub(crate) fn start(
        settings: Rc<Settings>,
        catalog: Rc<Catalog>,
        store: Rc<StateStore>,
    ) -> Self {
        let endpoints = &settings.config.endpoints;
        let attribution = settings.placeholder.clone().and_then(|placeholder| {
            let cluster = Cluster::builder().endpoints(endpoints.iter()).build().ok()?;
            let attribution = Rc::new(Attribution::new(placeholder));
            spawn_local(Rc::clone(&attribution).follow(cluster));
            Some(attribution)
        });
        // Grants refer to names, which a rename changes.
        let names = tls::current().ok().flatten().and_then(|_| {
            let names = VolumeNames::default();
            let meta = MetaClient::for_cluster(endpoints).ok()?;
            spawn_local(names.clone().follow(meta));
            Some(names)
        });
        Self { catalog, settings, store, names, attribution }
    }

    /// Whether the export `name` has a client that is connected or may reconnect.
    pub(crate) fn has_clients(&self, name: &str) -> bool {
        self.store.read(name, ExportRecord::has_clients)
    }

    /// Returns `None` if the connection has already ended.
    pub(crate) async fn identify(&self, caller: Caller, socket: &OwnedFd) -> Option<Client<'_>> {
        let access = Access::of(caller, self.names.clone()).await;
        let id = ClientId::of(socket).await?;
        let offered = self.catalog.offered();
        let visible = offered.iter().filter(|e| access.allows(e)).map(Rc::downgrade).collect();
        let has_default = self.settings.template.is_none() && self.catalog.has_default.get();
        Some(Client {
            admission: self,
            id,
            aliases: Aliases::of(id, socket),
            access,
            visible,
            has_default,
            recorded: None,
            is_refused: OnceCell::new(),
            may_be_probe: Cell::new(false),
            stale_reason: String::new(),
            was_reset: false,
        })
    }
}

impl Client<'_> {
    /// Lists the client's exports without attaching any: those that can be described, and the names of the others.
    pub(crate) async fn list(&self) -> Result<(Vec<Rc<ExportHandle>>, Vec<String>), String> {
        let catalog = &self.admission.catalog;
        if self.admission.settings.template.is_some() {
            let names = match self.access.granted_volumes().await {
                Some(names) => names,
                None => catalog.on_demand_names().await?,
            };
            return Ok((Vec::new(), self.permitted(names, Access::matches).await));
        }
        let attached: Vec<_> = self.visible.iter().filter_map(Weak::upgrade).collect();
        let mut names = catalog.on_demand_names().await?;
        names.retain(|name| attached.iter().all(|export| export.name() != name));
        Ok((attached, self.permitted(names, Access::may_demand).await))
    }

    async fn permitted(&self, names: Vec<String>, check: Check) -> Vec<String> {
        let mut permitted = Vec::new();
        for name in names {
            if self.permits(&name, check).await {
                permitted.push(name);
            }
        }
        permitted
    }

    /// A client with a read-only grant must not make the gateway attach as a writer, which would fence or block others.
    async fn permits(&self, name: &str, check: Check) -> bool {
        check(&self.access, name, Right::Write)
            || check(&self.access, name, Right::Read)
                && self.admission.catalog.is_read_only(name.to_owned()).await
    }

    /// Looks up an export, which may attach its volume. An error is the reason to send to the client. Waits without
    /// limit for a meta leader, so the caller must cancel this when the client [hangs up](hang_up).
    pub(crate) async fn find(&self, name: String) -> Result<Target, String> {
        // After a refusal, a QEMU that has lost the volume would hang for its whole `reconnect-delay`, even while it
        // exits. It is admitted without an attachment, so that its requests fail at once.
        if let Some(stale) = self.stale_qemu(&name).await {
            return Ok(stale);
        }
        if name.is_empty() && !self.has_default {
            return Err("there is no default export; name a volume".to_owned());
        }
        // A client without a grant must neither cause an attach nor learn that the export exists.
        let mut visible = self.visible.iter().filter_map(Weak::upgrade);
        let is_visible = visible.any(|export| name.is_empty() || export.name() == name);
        if !is_visible {
            self.access.await_name(&name).await;
            if !self.permits(&name, Access::may_demand).await {
                return Err("no such export".to_owned());
            }
        }
        if let Some(stale) = self.lasting_mark(&name).await {
            return Ok(stale);
        }
        let export = self.admission.catalog.get(name.clone()).await;
        // An attach, even one that fails, has fetched the marks of other gateways.
        let name = export.as_ref().map_or(name.as_str(), |export| export.name());
        if let Some(stale) = self.lasting_mark(name).await {
            return Ok(stale);
        }
        if let Some(stale) = self.stale_qemu(name).await {
            return Ok(stale);
        }
        let export = export?;
        // The name may now refer to a volume other than the one that was checked.
        if !self.access.allows(&export) {
            return Err("no such export".to_owned());
        }
        self.await_admission(&export).await.inspect_err(|why| {
            tracing::warn!(client = %self.id, why, "refused a client");
        })?;
        Ok(Target::Export(export))
    }

    /// Like [`find`](Self::find), but keeps a reconnecting client waiting until its `socket` hangs up. Some versions of
    /// QEMU never reconnect a vhost-user device after a refusal.
    pub(crate) async fn find_or_wait(
        &self,
        name: &str,
        socket: &OwnedFd,
    ) -> Result<Target, String> {
        let store = &self.admission.store;
        loop {
            if let Some(stale) = self.stale_process(name) {
                return Ok(stale);
            }
            let found = tokio::select! {
                biased;
                found = self.find(name.to_owned()) => found,
                () = hang_up(socket) => Err("the client has disconnected".to_owned()),
            };
            if let Some(stale) = self.stale_process(name) {
                return Ok(stale);
            }
            if found.is_ok() || has_hung_up(socket) || !store.read(name, |r| r.reconnects(self.id))
            {
                return found;
            }
            // QEMU stalls the entire guest while it waits, so a volume that is gone must fail only its own disk.
            if store.read(name, |record| record.is_missing) {
                store.update(name, ExportRecord::invalidate);
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn await_admission(&self, export: &ExportHandle) -> Result<(), String> {
        let name = export.name();
        let deadline = Instant::now() + EXIT_TIME;
        // The export must not close meanwhile.
        let _waiting = OpenSession::new(&export.counters);
        self.check_arrival(export).await?;
        while let Err(why) = self.check(export) {
            if Instant::now() >= deadline {
                return Err(why);
            }
            sleep(POLL).await;
        }
        // The previous client may have migrated without this gateway's knowledge, which only the leader can rule out. An
        // export that clients may share stays available without a leader, unless a handover is announced.
        let has_lost_client = |r: &ExportRecord| {
            r.version.is_exclusive()
                && !r.awaits_first_client
                && !r.has_clients()
                && !r.reconnects(self.id)
        };
        if (self.is_limited(export) || export.handover() == HandoverStage::Announced)
            && self.admission.store.read(name, has_lost_client)
        {
            let confirmed = async {
                loop {
                    let confirm = export
                        .remote
                        .call(|export| async move { export.device().confirm_handover().await });
                    match confirm.await {
                        Some(Err(error)) if error.is_transient() => sleep(RETRY_DELAY).await,
                        answer => return answer,
                    }
                }
            };
            confirmed.await.transpose().map_err(|error| {
                format!(
                    "cannot confirm that export {name:?} has not moved to another host: {error}"
                )
            })?;
        }
        // The leader's reply may have changed the handover stage.
        self.check(export)
    }

    /// Fails if a handover or another client excludes this client from `export` now.
    fn check(&self, export: &ExportHandle) -> Result<(), String> {
        let store = &self.admission.store;
        let name = export.name();
        let is_destination = export.handover() == HandoverStage::Incoming;
        if export.is_in_handover()
            && !store.read(name, |r| r.admits_in_handover(self.id, is_destination))
        {
            return Err(format!(
                "export {name:?} is being handed over, and admits no other client"
            ));
        }
        if self.is_limited(export)
            && let Some(other) = store.read(name, |r| r.other_client(self.id))
        {
            return Err(format!(
                "export {name:?} is limited to one client, and {other} is using it; stop that client, or run the \
                 gateway with --one-client=false if both must share the volume"
            ));
        }
        Ok(())
    }

    /// Whether this client may open several connections to `export`, and sees one cache through all of them.
    pub(crate) fn may_add_connections(&self, export: &ExportHandle) -> bool {
        export.config.mode != Mode::Shared && (self.id.is_process() || !self.is_limited(export))
    }

    fn is_limited(&self, export: &ExportHandle) -> bool {
        !self.admission.settings.admits_several_clients
            && export.config.mode != Mode::Shared
            && !export.info().read_only
    }

    /// Admits the client to the `target` that it has chosen. The checks of [`find`](Self::find) are repeated, because
    /// nothing was reserved there. No await separates them from the recording, so two clients cannot both pass.
    pub(crate) fn connect(&mut self, target: Target) -> Result<Admitted, Denial> {
        let (name, size_bytes, is_limited) = match &target {
            Target::Export(export) => {
                if export.disconnect.is_cancelled() {
                    return Err(Denial::Withdrawn);
                }
                if !self.access.allows(export) {
                    return Err(Denial::GrantLost);
                }
                self.check(export).map_err(|_| Denial::OtherClient)?;
                (export.name(), export.info().size_bytes, self.is_limited(export))
            }
            Target::Stale(name, _) => {
                (&**name, self.staleness(name).ok_or(Denial::OtherClient)?.size_bytes, false)
            }
        };
        let connection = self.admission.store.next_connection_id();
        let (kind, is_ambiguous) = self.admission.store.update(name, |record| {
            record.size_bytes = record.size_bytes.max(size_bytes);
            let kind = record.connect(connection, (self.id, self.aliases), is_limited);
            (kind, record.is_ambiguous(self.id))
        });
        let writes = match &target {
            Target::Export(export) if is_limited && is_ambiguous => {
                Some((Arc::clone(&export.stats), count_writes(&export.stats)))
            }
            Target::Export(_) | Target::Stale(..) => None,
        };
        let trial = match &target {
            Target::Export(export) if kind == ConnectionKind::New && self.may_be_probe.get() => {
                Some(Trial::begin(export))
            }
            Target::Export(_) | Target::Stale(..) => None,
        };
        self.recorded =
            Some(Recorded { export: name.to_owned(), id: connection, kind, writes, trial });
        if kind == ConnectionKind::Stale {
            self.stale_reason = self.explain_staleness(name);
            return Ok(Admitted::Stale);
        }
        // Only a stale client is admitted without an attachment.
        let Target::Export(export) = target else { return Err(Denial::OtherClient) };
        Ok(Admitted::Export(OpenSession::new(&export.counters), export))
    }

    /// Ends the connection. Unless the client `has_closed` it, the client is expected to reconnect.
    pub(crate) fn disconnect(self, has_closed: bool, has_requested: bool) {
        let Some(Recorded { export, id, kind, writes, trial }) = self.recorded else { return };
        // A reconnection without a request may be a query from the same user or address, with the real client still to come.
        let has_left = has_closed && (has_requested || kind == ConnectionKind::New);
        let departure = if !has_left {
            Departure::CutOff
        } else if self.was_reset {
            Departure::Reset
        } else if writes.is_some_and(|(stats, before)| count_writes(&stats) != before) {
            Departure::LeftAfterWrites
        } else {
            Departure::Left
        };
        let was_probe = trial.is_some_and(|trial| trial.was_probe());
        self.admission.store.update(&export, |record| {
            record.disconnect(id, departure);
            record.awaits_first_client |= was_probe && !record.has_clients();
        });
    }

    /// Resolves when the admitted client must be disconnected. The future may move to the export's loop.
    pub(crate) fn revoked(&self, export: &ExportHandle) -> impl Future<Output = Denial> + use<> {
        let withdrawn = export.disconnect.clone();
        let lost = self.access.clone().lost(export.volume_id(), access::right_for(export));
        async move {
            tokio::select! {
                () = withdrawn.cancelled() => Denial::Withdrawn,
                () = lost => Denial::GrantLost,
            }
        }
    }

    /// Empty unless the client is a visible local process.
    pub(crate) async fn command_line(&self) -> CommandLine {
        let Some(pid) = self.id.pid() else { return CommandLine::default() };
        CommandLine::of(pid).await
    }

    /// Attributes `export` to the virtual machine that `command` names, until the result is dropped.
    pub(crate) async fn attribute(
        &self,
        export: &Rc<ExportHandle>,
        command: &CommandLine,
    ) -> Option<Rc<VirtualMachine>> {
        let attribution = self.admission.attribution.as_ref()?;
        attribution.register(export, &self.access, &command.guest_name()?, self.id.pid()?).await
    }
}
