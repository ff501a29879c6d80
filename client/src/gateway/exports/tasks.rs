//! The background work of the exports: everything that waits for the cluster.

use std::{error::Error, rc::Rc, time::Duration};

use futures::future::{OptionFuture, join, join_all};
use tidewater_proto::{
    ids::VolumeId,
    meta_client::{CallTimeouts, MetaCode, MetaError},
    rpc::{self, HandoverStage},
};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{catalog::Reply, handle::ExportHandle, leftover::Leftover, loops::Loops};
use crate::{
    cluster::Cluster,
    gateway::{
        config::{ExportConfig, Settings, SilentHolders, TakeOver},
        error::GatewayError,
        metrics::GatewayMetrics,
        state::{ExportRecord, StateStore},
    },
    open::{CopyGuard, Intent, Mode, Open},
    session::{ATTACH, CloseError, OpenError, shared_meta},
};

/// Timeout for checking the name of an export. Without an answer, the export is served.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for asking about a handover that the session may not have noticed yet.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
const LOOKUP_RETRY_DELAY: Duration = Duration::from_millis(200);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_mins(1);
const META_CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(3), total: Duration::from_secs(10) };

pub(super) enum Done {
    Opened(ExportConfig, Result<Rc<ExportHandle>, GatewayError>),
    Closed(String, Result<(), GatewayError>),
    /// An on-demand export whose volume is still attached by an earlier run.
    LeftAttached(String),
    /// Work without a result.
    Checked,
    /// A handshake for an attached export, and whether its name now refers to another volume.
    LookedUp(Rc<ExportHandle>, Reply<Rc<ExportHandle>>, bool),
    /// A reloaded list, and the attached exports whose volume names have been reused.
    Reloaded(Vec<ExportConfig>, Vec<Rc<ExportHandle>>),
}

/// The parts of a gateway that its background work uses.
#[derive(Clone, Copy)]
pub(crate) struct Tasks<'a> {
    pub(crate) settings: &'a Settings,
    pub(crate) metrics: &'a GatewayMetrics,
    pub(crate) loops: &'a Loops,
    pub(crate) store: &'a StateStore,
    pub(crate) stop: &'a CancellationToken,
}

impl Tasks<'_> {
    /// Attaches an export beside the `others`. [`SilentHolders`] applies only if it `may_fence_silent` holders.
    pub(super) async fn open(
        self,
        config: ExportConfig,
        may_fence_silent: bool,
        others: Vec<Rc<ExportHandle>>,
    ) -> Done {
        let opened = self.attach(&config, may_fence_silent, &others).await;
        Done::Opened(config, opened)
    }

    /// Attaches the volume of an export, unless `stop` comes first.
    async fn attach(
        self,
        export: &ExportConfig,
        may_fence_silent: bool,
        others: &[Rc<ExportHandle>],
    ) -> Result<Rc<ExportHandle>, GatewayError> {
        let attached = self.try_attach(export, may_fence_silent, others).await;
        if let Err(GatewayError::Open(OpenError::Meta { source, .. })) = &attached
            && source.code == MetaCode::NotFound
            && self.store.read(export.name(), ExportRecord::awaits_reconnect)
        {
            self.store.update(export.name(), |record| record.is_missing = true);
        }
        attached
    }

    async fn try_attach(
        self,
        export: &ExportConfig,
        may_fence_silent: bool,
        others: &[Rc<ExportHandle>],
    ) -> Result<Rc<ExportHandle>, GatewayError> {
        self.check_other(others, export).await?;
        let marks = self.fetch_marks(export).await?;
        let Self { settings, metrics, loops, store, stop } = self;
        let mut open =
            Open::with_mode(export.mode).program(export.program.as_str(), export.instance.as_str());
        open = open.topology(settings.config.topology.clone()).given_up_at(stop.clone());
        if let Some(io_timeout) = settings.config.io_timeout {
            open = open.io_timeout(io_timeout);
        }
        // The export's `take-over` setting alone decides.
        open.conflicts.take_over_exited = false;
        open.io.threads = settings.volume_threads;
        open.io.copy_guard = CopyGuard::BothSides;
        open = settings.key_directory.iter().fold(open, Open::key_directory);
        match if may_fence_silent { settings.silent_holders } else { SilentHolders::Never } {
            // A reader does not need the volume to itself, and a shared writer is no guest that has lost its host.
            SilentHolders::OnDeadHosts => {
                open.conflicts.take_over_dead = export.mode == Mode::Exclusive;
            }
            SilentHolders::After(silence) => open = open.take_over_after(silence),
            SilentHolders::Never => {}
        }
        // If this host was announced, the leader attaches it beside the holder instead of reporting a conflict.
        open = open.accepting_handover().failing_after_loss();
        let (version, was_held) = store.read(export.name(), |r| (r.version.clone(), r.is_held));
        let has_clients = was_held && store.read(export.name(), ExportRecord::awaits_reconnect);
        // The lock generation continues only if the volume has had no other writer since.
        open.intent = Intent::Continue { tenure: version.lock_generation, has_clients };
        open = match export.take_over {
            TakeOver::Never if !was_held => open,
            // A recorded attachment is this gateway's own, so it is replaced under any policy.
            TakeOver::Never | TakeOver::Own => open.take_over_own(),
            // A take-over alone would leave behind the earlier run's attachment if that one is shared or read-only.
            TakeOver::Any if was_held => open.take_over_own().take_over(),
            TakeOver::Any => open.take_over(),
        };
        let opened =
            ExportHandle::open(loops, settings.config.endpoints.clone(), export, open).await?;
        store.update(export.name(), |record| {
            record.attached(opened.version.clone());
            record.volume.clone_from(&export.volume);
            record.adopt(&marks);
            record.session = Some(opened.session_id().0);
        });
        metrics.add(&export.volume, &export.program, &opened.counters, Some(&opened.stats));
        tracing::info!(export = export.name(), volume = %export.volume, "exported");
        Ok(Rc::new(opened))
    }

    /// Fetches the marks of the volume's earlier clients, so that no handshake has to ask the leader.
    async fn fetch_marks(self, export: &ExportConfig) -> Result<rpc::SyncClientsReply, OpenError> {
        let fetched = self.store.exchange(export.name(), &export.volume, ATTACH);
        match self.stop.run_until_cancelled(Box::pin(fetched)).await {
            Some(Ok(reply)) => Ok(reply),
            Some(Err(source)) if source.code != MetaCode::Unsupported => {
                Err(OpenError::Meta { volume: export.volume.clone(), source })
            }
            // Meta nodes of release 0.4.0 have no marks, and a gateway that is stopping attaches nothing.
            Some(Err(_)) | None => Ok(rpc::SyncClientsReply::default()),
        }
    }

    /// Fails if the volume is already exported for writing, as after a rename. Attaching it again would fence the
    /// gateway's own session.
    async fn check_other(
        self,
        others: &[Rc<ExportHandle>],
        export: &ExportConfig,
    ) -> Result<(), GatewayError> {
        if export.mode == Mode::ReadOnly || others.is_empty() {
            return Ok(());
        }
        let volume = export.volume.clone();
        let id = match self.get_volume(&volume).await {
            // The name may be that of a snapshot, which is always read-only.
            Err(error) if error.code == MetaCode::NotFound && volume.contains('@') => return Ok(()),
            found => VolumeId(found.map_err(|source| OpenError::Meta { volume, source })?.id),
        };
        let writes = |other: &Rc<ExportHandle>| other.volume_id() == id && !other.info().read_only;
        if others.iter().any(writes) {
            return Err(GatewayError::SameVolume { name: export.name().to_owned() });
        }
        Ok(())
    }

    /// Flushes the export's volume, and detaches it unless it `stays_attached`.
    pub(super) async fn close(self, export: Rc<ExportHandle>, stays_attached: bool) -> Done {
        let name = export.name().to_owned();
        let closed = export.close(stays_attached).await;
        self.store.update(&name, |record| {
            record.is_held &= stays_attached || matches!(closed, Err(CloseError::Detach(_)));
            // The clients have cached writes that the volume may have lost.
            if matches!(closed, Err(CloseError::Flush(_))) {
                record.invalidate();
            }
        });
        let closed = match closed {
            Err(error @ CloseError::Detach(_)) => {
                let error = &error as &dyn Error;
                tracing::warn!(export = name, error, "detach failed; the volume remains attached");
                Ok(())
            }
            closed => closed.map_err(|source| GatewayError::Close { name: name.clone(), source }),
        };
        self.metrics.remove(&export.counters);
        tracing::info!(export = name, stays_attached, "export closed");
        Done::Closed(name, closed)
    }

    /// Answers a client's request for the names of all volumes.
    pub(super) async fn list_volumes(self, reply: Reply<Vec<String>>) -> Done {
        let listed = async {
            loop {
                match self.volume_names().await {
                    Err(error) if error.is_transient() && !reply.is_closed() => {
                        sleep(LOOKUP_RETRY_DELAY).await;
                    }
                    names => return names,
                }
            }
        };
        if let Some(names) = self.stop.run_until_cancelled(listed).await {
            drop(reply.send(names.map_err(|error| error.to_string())));
        }
        Done::Checked
    }

    /// Answers `false` only if the cluster confirms that `name` is neither a volume nor a snapshot.
    pub(super) async fn may_exist(self, name: String, reply: Reply<bool>) -> Done {
        let may_exist = match timeout(LOOKUP_TIMEOUT, self.exists(&name)).await {
            Ok(found) => found.unwrap_or_else(|error| error.code != MetaCode::NotFound),
            Err(_) => true,
        };
        drop(reply.send(Ok(may_exist)));
        Done::Checked
    }

    async fn exists(self, name: &str) -> Result<bool, MetaError> {
        match (self.get_volume(name).await, name.rsplit_once('@')) {
            (Err(MetaError { code: MetaCode::NotFound, .. }), Some((volume, snapshot))) => {
                let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
                let all = self.cluster()?.list_snapshots(request).await?.snapshots;
                Ok(all.iter().any(|found| found.volume == volume && found.name == snapshot))
            }
            (found, _) => found.map(|_| true),
        }
    }

    /// Logs a warning until a meta node answers. A gateway without clients would otherwise hide a wrong address.
    pub(super) async fn probe_cluster(self) -> Done {
        let meta = &self.settings.config.endpoints;
        let probes = async {
            while let Err(error) = Cluster::builder().endpoints(meta.iter()).connect().await {
                tracing::warn!(meta = meta.join(","), %error, "cannot reach the cluster; check the gateway's `meta` setting");
                sleep(PROBE_INTERVAL).await;
            }
        };
        self.stop.run_until_cancelled(Box::pin(probes)).await;
        Done::Checked
    }

    fn cluster(self) -> Result<Cluster, MetaError> {
        Cluster::builder().endpoints(self.settings.config.endpoints.iter()).build()
    }

    /// Checks an attached export before a handshake gets it.
    pub(super) fn look_up(
        self,
        export: Rc<ExportHandle>,
        is_on_demand: bool,
        reply: Reply<Rc<ExportHandle>>,
    ) -> impl Future<Output = Done> {
        let is_unused = !self.store.read(export.name(), ExportRecord::has_clients);
        async move {
            // After a rename, the attachment may belong to a volume that the client did not ask for.
            let renamed = async {
                let named = timeout(LOOKUP_TIMEOUT, self.exported_id(&export.config.volume));
                is_on_demand && matches!(named.await, Ok(Some(id)) if id != export.volume_id())
            };
            // The previous client may have migrated.
            let refreshed = OptionFuture::from(is_unused.then(|| refresh(&export)));
            let (is_superseded, _) = join(renamed, refreshed).await;
            Done::LookedUp(export, reply, is_superseded)
        }
    }

    /// Asks meta which attachments have ended, and for a reload which volume names have been reused.
    pub(super) fn check(
        self,
        attached: Vec<Rc<ExportHandle>>,
        reload: Option<Vec<ExportConfig>>,
    ) -> impl Future<Output = Done> {
        let is_reload = reload.is_some();
        let checks = attached.into_iter().map(|export| {
            timeout(CHECK_TIMEOUT, async move {
                export.check_attachment().await;
                let named =
                    if is_reload { self.exported_id(&export.config.volume).await } else { None };
                named.is_some_and(|id| id != export.volume_id()).then_some(export)
            })
        });
        let checks = join_all(checks.collect::<Vec<_>>());
        async move {
            let superseded = self.stop.run_until_cancelled(checks).await.unwrap_or_default();
            let superseded = superseded.into_iter().flatten().flatten().collect();
            reload.map_or(Done::Checked, |list| Done::Reloaded(list, superseded))
        }
    }

    /// Finds out, after `delay`, whether an earlier run has left the export `name` attached. An attachment that cannot be
    /// taken back is released after its last client.
    pub(super) async fn find_left(self, name: String, volume: String, delay: Duration) -> Done {
        let found = self.stop.run_until_cancelled(async {
            let leftover = Leftover::find(self.store, &name);
            sleep(delay).await;
            let is_exclusive = self.store.read(&name, |record| record.version.is_exclusive());
            if is_exclusive && self.check_recorded(&name, &volume).await {
                return true;
            }
            if let Some((leftover, cluster)) = leftover.zip(self.cluster().ok()) {
                Box::pin(leftover.release(self.store, cluster)).await;
            }
            false
        });
        if found.await == Some(true) { Done::LeftAttached(name) } else { Done::Checked }
    }

    /// Whether the recorded attachment of the export `name` may still exist. Waits for an answer. If the volume has had
    /// another writer, the export's clients become stale.
    async fn check_recorded(self, name: &str, volume: &str) -> bool {
        let recorded = || self.store.read(name, |record| record.version.clone());
        let version = recorded();
        let volume = loop {
            match self.get_volume(volume).await {
                Ok(volume) if volume.id == version.volume => break volume,
                Err(error) if error.is_transient() => sleep(LOOKUP_RETRY_DELAY).await,
                Ok(_) | Err(_) => return false,
            }
        };
        let is_same_lock = volume.tenure == version.lock_generation;
        // A destination's lock generation is not listed, but the leader refuses an attach with another one.
        let may_be_own = |held: &rpc::Attachment| {
            held.handover() == HandoverStage::Incoming
                || held.mode() == rpc::AttachMode::Exclusive && is_same_lock
        };
        let may_exist = volume.attachments.iter().any(may_be_own);
        // A new client may have attached the volume meanwhile.
        if !may_exist && !is_same_lock && recorded() == version {
            self.store.update(name, ExportRecord::invalidate);
        }
        may_exist
    }

    async fn volume_names(self) -> Result<Vec<String>, MetaError> {
        let volumes =
            self.cluster()?.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes;
        Ok(volumes.into_iter().map(|volume| volume.name).collect())
    }

    /// The volume that an export of `name` would attach now. The name may be `VOLUME@SNAPSHOT`.
    async fn exported_id(self, name: &str) -> Option<VolumeId> {
        let found = match self.get_volume(name).await {
            Err(error) if error.code == MetaCode::NotFound => {
                self.get_volume(name.rsplit_once('@')?.0).await
            }
            found => found,
        };
        found.ok().map(|volume| VolumeId(volume.id))
    }

    async fn get_volume(self, volume: &str) -> Result<rpc::Volume, MetaError> {
        // A start or a reload looks up all exports at once.
        let meta = shared_meta::client(&self.settings.config.endpoints)?;
        let get = |mut meta: rpc::meta_client::MetaClient<_>| async move {
            meta.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await
        };
        meta.call(META_CALL, get).await
    }
}

/// Brings an exclusive export's handover stage up to date.
pub(super) async fn refresh(export: &ExportHandle) {
    if export.version.is_exclusive() {
        timeout(REFRESH_TIMEOUT, export.check_attachment()).await.unwrap_or_default();
    }
}
