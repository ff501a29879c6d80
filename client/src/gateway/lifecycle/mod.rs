//! The life cycle of a gateway's exports: attaching in the background, reloads and withdrawal.
//!
//! ```text
//! wanted ── attach ──► offered ── removed, changed or fenced ──► withdrawn ── last client gone ──► closing
//!    ▲ retry                ▲──────────────── listed again ──────────┘
//! ```
//!
//! A name has at most one attachment, so a replacement is attached only after its predecessor has closed.
//!
//! A configured export that gives up its volume in a handover is attached on demand from then on. It would otherwise
//! seize the volume whenever the other gateway restarts.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    error::Error,
    future::pending,
    rc::Rc,
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{LocalBoxFuture, OptionFuture, join, join_all},
    stream::FuturesUnordered,
};
use tidewater_proto::{
    ids::VolumeId,
    meta_client::{CallTimeouts, MetaCode, MetaError},
    rpc::{self, HandoverStage},
};
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    Export, ExportConfig, Gateway, GatewayError, Server, TakeOver,
    hosted::Hosted,
    ledger::Ledger,
    loops::Loops,
    on_demand::{Demand, Reply},
    roster::Roster,
};
use crate::{
    cluster::Cluster,
    device::LocalBlockDevice as _,
    open::Mode,
    session::{CloseError, OpenError},
};

/// Pause before a volume that could not be attached is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long startup waits for all volumes. After this, serving begins as soon as one is attached.
const STARTUP_WAIT: Duration = Duration::from_secs(5);
const TICK: Duration = Duration::from_millis(200);
/// Interval at which meta is asked whether the attachments still exist, and the timeout for asking.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Time for the clients of a fenced export to receive `ESHUTDOWN` before their connections are closed.
const FENCED_GRACE: Duration = Duration::from_secs(2);

/// Time for which an on-demand export stays attached without a client.
const LINGER: Duration = Duration::from_secs(1);
/// Timeout for checking the name of an attached on-demand export. Without an answer, the export is served.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for asking about a handover that the session may not have noticed yet.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for which the destination of a handover stays attached before its client arrives.
const VACANCY: Duration = Duration::from_mins(1);
const META_CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(3), total: Duration::from_secs(10) };

type Shared = Rc<Export<Hosted>>;

/// An export that should be offered.
struct Wanted {
    config: ExportConfig,
    /// The time of the next attempt to attach it. `None` after a configured export was fenced.
    due: Option<Instant>,
    /// It was fenced, so it gets one attempt per reload. Retries would seize the volume as soon as its new
    /// holder let go.
    was_fenced: bool,
    /// The last attempt found another holder.
    is_held_elsewhere: bool,
    /// For an on-demand export, the last time that a client asked for it or used it.
    last_used: Option<Instant>,
    /// Handshakes that wait for the attachment.
    waiting: Vec<Reply<Shared>>,
    /// An earlier run's attachment is being taken back, although no client has asked for it.
    is_resuming: bool,
}

impl Wanted {
    fn on_demand(config: ExportConfig) -> Self {
        let now = Some(Instant::now());
        let (was_fenced, is_held_elsewhere, waiting, is_resuming) = Default::default();
        Self {
            config,
            due: now,
            was_fenced,
            is_held_elsewhere,
            last_used: now,
            waiting,
            is_resuming,
        }
    }
}

/// An export whose volume is attached.
struct Attached {
    config: ExportConfig,
    export: Shared,
    is_offered: bool,
    since: Instant,
    /// The volume's name now refers to another volume, or its client has left during a handover.
    is_superseded: bool,
    fenced_at: Option<Instant>,
    /// Whether the ledger knows that the attachment has lost writes.
    has_lost_writes: bool,
}

/// The result of background work.
enum Done {
    Opened(ExportConfig, Result<Shared, GatewayError>),
    Closed(String, Result<(), GatewayError>),
    /// An on-demand export whose volume is still attached by an earlier run.
    LeftAttached(String),
    /// Work without a result.
    Checked,
    /// A handshake for an attached export, and whether its name now refers to another volume.
    LookedUp(Shared, Reply<Shared>, bool),
    /// A reloaded list, and the attached exports whose volume names have been reused.
    Reloaded(Vec<ExportConfig>, Vec<Shared>),
}

/// All exports of a gateway, by name.
pub(super) struct Exports<'a> {
    gateway: &'a Gateway,
    loops: &'a Loops,
    server: &'a Server<Hosted>,
    ledger: &'a Ledger,
    stop: &'a CancellationToken,
    wanted: BTreeMap<String, Wanted>,
    /// Names in the configuration or its latest reload.
    listed: BTreeSet<String>,
    /// The configured exports that are attached on demand.
    dormant: BTreeMap<String, ExportConfig>,
    attached: BTreeMap<String, Attached>,
    /// Names that are being attached or closed.
    busy: BTreeSet<String>,
    under_way: FuturesUnordered<LocalBoxFuture<'a, Done>>,
    /// The first failure to flush a withdrawn export.
    lost: Option<GatewayError>,
}

/// Whether an attachment made with `a` satisfies `b`. The take-over policy matters only while attaching.
fn is_same(a: &ExportConfig, b: &ExportConfig) -> bool {
    (&a.volume, &a.program, &a.instance, a.mode) == (&b.volume, &b.program, &b.instance, b.mode)
}

impl<'a> Exports<'a> {
    /// Starts attaching the gateway's configured exports.
    pub(super) fn of(
        gateway: &'a Gateway,
        loops: &'a Loops,
        server: &'a Server<Hosted>,
        ledger: &'a Ledger,
        stop: &'a CancellationToken,
    ) -> Self {
        let (wanted, listed, attached, busy, under_way, lost) = Default::default();
        let mut exports = Self {
            gateway,
            loops,
            server,
            ledger,
            stop,
            wanted,
            listed,
            dormant: BTreeMap::new(),
            attached,
            busy,
            under_way,
            lost,
        };
        exports.list(gateway.config.exports.clone());
        exports.reconcile();
        exports
    }

    /// Waits for the exports that attach during startup, and offers them in configuration order.
    ///
    /// # Errors
    ///
    /// Returns the first error if every export fails.
    pub(super) async fn first(&mut self) -> Result<(), GatewayError> {
        let (late, mut error) = (sleep(STARTUP_WAIT), None);
        tokio::pin!(late);
        loop {
            tokio::select! {
                done = self.under_way.next() => match done {
                    Some(Done::Opened(config, Err(failure))) => {
                        log_failure(&config, &failure);
                        self.failed(config, &failure);
                        error.get_or_insert(failure);
                    }
                    Some(done) => self.finish(done),
                    None => break,
                },
                () = &mut late, if !self.attached.is_empty() => break,
            }
        }
        if let Some(error) = error.filter(|_| self.attached.is_empty()) {
            return Err(error);
        }
        for config in &self.gateway.config.exports {
            if let Some(attached) = self.attached.get_mut(config.name()) {
                attached.is_offered = true;
                self.server.add(Rc::clone(&attached.export));
            }
        }
        Ok(())
    }

    /// Until shutdown, keeps the server's exports in line with `more`, `reloads` and the cluster.
    pub(super) async fn run(
        &mut self,
        mut more: Option<mpsc::Receiver<ExportConfig>>,
        mut reloads: Option<mpsc::Receiver<Vec<ExportConfig>>>,
        mut demands: mpsc::Receiver<Demand<Hosted>>,
    ) {
        let (mut tick, mut check) = (interval(TICK), interval(CHECK_INTERVAL));
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for name in self.ledger.left_attached() {
            self.resume(name, Duration::ZERO);
        }
        // Reloads take effect in order.
        let mut is_reloading = false;
        loop {
            tokio::select! {
                biased;
                () = self.stop.cancelled() => return,
                Some(done) = self.under_way.next() => {
                    is_reloading &= !matches!(done, Done::Reloaded(..));
                    self.finish(done);
                }
                Some(demand) = demands.recv() => self.demand(demand),
                config = next(&mut more) => {
                    if !self.wanted.contains_key(config.name()) && !self.dormant.contains_key(config.name()) {
                        self.want(config);
                    }
                }
                list = next(&mut reloads), if !is_reloading => {
                    is_reloading = true;
                    self.check(Some(list));
                }
                _ = check.tick() => self.check(None),
                _ = tick.tick() => {}
            }
            self.reconcile();
        }
    }

    /// Every export whose volume is attached.
    pub(super) fn attached(&self) -> Vec<Shared> {
        self.attached.values().map(|attached| Rc::clone(&attached.export)).collect()
    }

    /// Whether the export's attachment stays when it closes, to protect the disk of a client that may reconnect.
    pub(super) fn keeps(&self, export: &Shared) -> bool {
        let is_on_demand = self.gateway.template.is_some() && !self.listed.contains(export.name());
        (is_on_demand
            || self.dormant.contains_key(export.name())
            || export.handover() != HandoverStage::None)
            && (self.ledger.has_directory() || !self.stop.is_cancelled())
            && !export.device().is_fenced()
            && self.attached.get(export.name()).is_some_and(|attached| !attached.is_superseded)
            && self.ledger.is_awaited(export.name())
    }

    /// Flushes and closes all volumes. Call it once the server has stopped.
    pub(super) async fn close(&mut self) -> Result<(), GatewayError> {
        while let Some(done) = self.under_way.next().await {
            self.finish(done);
        }
        // A release would pass the lock to a destination.
        let mut released = self.attached();
        released.retain(|export| self.ledger.is_awaited(export.name()) && !self.keeps(export));
        join_all(released.iter().map(refresh)).await;
        self.note_fences();
        for export in self.attached() {
            let keeps = self.keeps(&export);
            let closed = close(self.gateway, self.ledger, export, keeps).await;
            self.finish(closed);
        }
        self.lost.take().map_or(Ok(()), Err)
    }

    fn want(&mut self, mut config: ExportConfig) {
        // A client that reconnects to the default export must not be given another volume.
        let is_first =
            self.gateway.config.exports.first().is_some_and(|e| e.name() == config.name());
        self.server.plan(if is_first { 1 } else { 2 });
        if self.gateway.is_on_demand || self.dormant.contains_key(config.name()) {
            return self.make_dormant(config);
        }
        let was_fenced = self.wanted.get(config.name()).is_some_and(|wanted| wanted.was_fenced);
        if was_fenced {
            config.take_over = TakeOver::Never;
        }
        let waiting = self.wanted.remove(config.name()).map(|w| w.waiting).unwrap_or_default();
        let wanted = Wanted { was_fenced, last_used: None, waiting, ..Wanted::on_demand(config) };
        self.wanted.insert(wanted.config.name().to_owned(), wanted);
    }

    /// Attaches a configured export only for its clients from now on.
    fn make_dormant(&mut self, mut config: ExportConfig) {
        if config.take_over == TakeOver::Any {
            config.take_over = TakeOver::Own;
        }
        if let Some(wanted) = self.wanted.get_mut(config.name()) {
            (wanted.config, wanted.last_used) = (config.clone(), Some(Instant::now()));
        }
        self.dormant.insert(config.name().to_owned(), config);
    }

    fn demand(&mut self, demand: Demand<Hosted>) {
        let (gateway, stop) = (self.gateway, self.stop);
        match demand {
            Demand::Names(reply) if gateway.template.is_none() => {
                drop(reply.send(Ok(self.dormant.keys().cloned().collect())));
            }
            Demand::Names(reply) => {
                let listed = async move {
                    if let Some(names) = stop.run_until_cancelled(volume_names(gateway)).await {
                        drop(reply.send(names.map_err(|error| error.to_string())));
                    }
                    Done::Checked
                };
                self.under_way.push(listed.boxed_local());
            }
            Demand::Export(name, reply) => {
                let default = gateway.config.exports.first().filter(|_| name.is_empty());
                let name = default.map_or(name, |config| config.name().to_owned());
                let is_on_demand = self.wanted.get(&name).is_none_or(|w| w.last_used.is_some());
                let Some(attached) = self.attached.get(&name) else {
                    return self.await_export(name, reply);
                };
                let (export, volume) =
                    (Rc::clone(&attached.export), attached.config.volume.clone());
                let is_unused = !self.ledger.has_clients(&name);
                let looked_up = async move {
                    // After a rename, the attachment may belong to a volume that the client did not ask for.
                    let renamed = async {
                        let named = timeout(LOOKUP_TIMEOUT, volume_id(gateway, &volume));
                        is_on_demand
                            && matches!(named.await, Ok(Ok(id)) if id != export.device().id())
                    };
                    // The previous client may have migrated.
                    let refreshed = OptionFuture::from(is_unused.then(|| refresh(&export)));
                    let (is_superseded, _) = join(renamed, refreshed).await;
                    Done::LookedUp(export, reply, is_superseded)
                };
                self.under_way.push(looked_up.boxed_local());
            }
        }
    }

    /// The settings with which the export `name` is attached on demand.
    fn on_demand(&self, name: &str) -> Option<ExportConfig> {
        self.dormant.get(name).cloned().or_else(|| {
            let template = self.gateway.template.clone()?;
            Some(ExportConfig { name: String::new(), volume: name.to_owned(), ..template })
        })
    }

    /// Takes back an on-demand export's attachment after `delay`, if it still exists. An idle QEMU does not reconnect,
    /// but its volume needs heartbeats, and must be released when QEMU has exited.
    fn resume(&self, name: String, delay: Duration) {
        let Some(config) = self.on_demand(&name) else { return };
        let (gateway, ledger) = (self.gateway, self.ledger);
        let found = self.stop.run_until_cancelled(async move {
            sleep(delay).await;
            check_recorded(gateway, ledger, &name, &config.volume).await.then_some(name)
        });
        let done = found.map(|name| name.flatten().map_or(Done::Checked, Done::LeftAttached));
        self.under_way.push(done.boxed_local());
    }

    /// Queues a handshake until the export `name` is offered.
    fn await_export(&mut self, name: String, reply: Reply<Shared>) {
        let (on_demand, now) = (self.on_demand(&name), Instant::now());
        let is_offered = self.attached.get(&name).is_some_and(|attached| attached.is_offered);
        let wanted = match (self.wanted.entry(name), on_demand) {
            (Entry::Vacant(entry), Some(config)) => entry.insert(Wanted::on_demand(config)),
            (Entry::Occupied(entry), config)
                if config.is_some() || is_offered || entry.get().is_held_elsewhere =>
            {
                entry.into_mut()
            }
            _ => return drop(reply.send(Err("no such export".to_owned()))),
        };
        // A handover may have been announced since the last attempt.
        if wanted.is_held_elsewhere {
            wanted.due = wanted.due.map(|_| now);
        }
        wanted.waiting.push(reply);
    }

    /// Answers waiting handshakes, and drops the on-demand exports that are no longer used.
    fn serve_demands(&mut self, now: Instant) {
        self.wanted.retain(|name, wanted| {
            let offered = self.attached.get(name).filter(|attached| attached.is_offered);
            wanted.waiting.retain(|reply| !reply.is_closed());
            let is_used = !wanted.waiting.is_empty()
                || wanted.is_resuming
                || offered.is_some_and(|Attached { export, .. }| {
                    !export.counters().is_idle()
                        || export.is_moving()
                        || self.ledger.awaits_process(name)
                });
            if wanted.due.is_none() {
                refuse(wanted, "the export was fenced; reload or restart the gateway");
                return true;
            }
            if let Some(attached) = offered {
                for reply in wanted.waiting.drain(..) {
                    drop(reply.send(Ok(Rc::clone(&attached.export))));
                }
            }
            wanted.last_used = wanted.last_used.map(|last| if is_used { now } else { last });
            wanted.last_used.is_none_or(|last| now < last + LINGER)
        });
    }

    /// Makes `configs` the configured exports.
    fn list(&mut self, configs: Vec<ExportConfig>) {
        let names: BTreeSet<_> = configs.iter().map(|config| config.name().to_owned()).collect();
        for removed in self.listed.difference(&names) {
            self.wanted.remove(removed);
            self.dormant.remove(removed);
        }
        self.listed = names;
        for mut config in configs {
            // A pending export keeps the policy that `retry_config` has left it.
            if let Some(known) = self.wanted.get(config.name())
                && config.take_over == TakeOver::Any
                && known.config.take_over == TakeOver::Own
            {
                config.take_over = TakeOver::Own;
            }
            self.want(config);
        }
    }

    /// Asks meta which attachments have ended, and for a reload which volume names have been reused.
    fn check(&mut self, reload: Option<Vec<ExportConfig>>) {
        let (gateway, stop, is_reload) = (self.gateway, self.stop, reload.is_some());
        let checks = self.attached.values().map(|Attached { config, export, .. }| {
            let (volume, export) = (config.volume.clone(), Rc::clone(export));
            timeout(CHECK_INTERVAL, async move {
                export.device().check_attachment().await;
                let named = if is_reload { volume_id(gateway, &volume).await.ok() } else { None };
                named.is_some_and(|id| id != export.device().id()).then_some(export)
            })
        });
        let checks = join_all(checks.collect::<Vec<_>>());
        let checked = async move {
            let superseded = stop.run_until_cancelled(checks).await.unwrap_or_default();
            let superseded = superseded.into_iter().flatten().flatten().collect();
            reload.map_or(Done::Checked, |list| Done::Reloaded(list, superseded))
        };
        self.under_way.push(checked.boxed_local());
    }

    fn finish(&mut self, done: Done) {
        match done {
            Done::Opened(config, Ok(export)) => {
                let name = config.name().to_owned();
                self.busy.remove(&name);
                if let Some(wanted) = self.wanted.get_mut(&name) {
                    (wanted.was_fenced, wanted.is_held_elsewhere) = (false, false);
                    wanted.is_resuming = false;
                    // A later attachment under this name must not fence a client that came in between.
                    if wanted.config.take_over == TakeOver::Any {
                        wanted.config.take_over = TakeOver::Own;
                    }
                }
                export.show_in(&self.gateway.metrics);
                let (is_offered, is_superseded, fenced_at, has_lost_writes) = Default::default();
                self.attached.insert(
                    name,
                    Attached {
                        config,
                        export,
                        is_offered,
                        since: Instant::now(),
                        is_superseded,
                        fenced_at,
                        has_lost_writes,
                    },
                );
            }
            Done::Opened(config, Err(error)) => {
                tracing::debug!(export = config.name(), %error, "attach failed");
                self.failed(config, &error);
            }
            Done::Closed(name, closed) => {
                self.busy.remove(&name);
                self.attached.remove(&name);
                if let Err(error) = closed {
                    tracing::error!(error = &error as &dyn Error, "unflushed writes may be lost");
                    self.lost.get_or_insert(error);
                }
            }
            Done::LeftAttached(name) => {
                if let Some(config) = self.on_demand(&name)
                    && !self.attached.contains_key(&name)
                {
                    let wanted = Wanted { is_resuming: true, ..Wanted::on_demand(config) };
                    self.wanted.entry(name).or_insert(wanted);
                }
            }
            Done::Checked => {}
            Done::LookedUp(export, reply, is_superseded) => {
                if let Some(attached) = self.attached.get_mut(export.name()) {
                    attached.is_superseded |=
                        is_superseded && Rc::ptr_eq(&attached.export, &export);
                }
                self.await_export(export.name().to_owned(), reply);
            }
            Done::Reloaded(list, superseded) => {
                for attached in self.attached.values_mut() {
                    attached.is_superseded =
                        superseded.iter().any(|e| Rc::ptr_eq(e, &attached.export));
                }
                self.note_fences();
                self.list(list);
            }
        }
    }

    fn failed(&mut self, config: ExportConfig, error: &GatewayError) {
        self.busy.remove(config.name());
        let Some(wanted) = self.wanted.get_mut(config.name()) else { return };
        let causes = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
        let mut causes: Vec<_> = causes.map(ToString::to_string).collect();
        // Some errors already include the text of their source.
        causes.dedup_by(|cause, outer| outer.ends_with(cause.as_str()));
        let why = causes.join(": ");
        if !wanted.waiting.is_empty() {
            tracing::warn!(export = config.name(), why, "refused a client");
        }
        refuse(wanted, &why);
        wanted.is_held_elsewhere = meta_code(error) == Some(MetaCode::Conflict);
        if wanted.last_used.is_some() {
            if wanted.is_resuming && is_transient(error) {
                self.resume(config.name().to_owned(), RETRY_DELAY);
            }
            self.wanted.remove(config.name());
        } else if wanted.was_fenced {
            let error = error as &dyn Error;
            tracing::warn!(export = config.name(), error, "the fenced export stays withdrawn");
            wanted.due = None;
        } else if wanted.config == config {
            wanted.config = retry_config(config, error);
            wanted.due = Some(Instant::now() + RETRY_DELAY);
        }
    }

    /// Gives up the exports whose part in a handover is over. Closing a source moves the lock, and closing a
    /// destination cancels the handover.
    fn note_handovers(&mut self) {
        let mut given_up = Vec::new();
        for (name, attached) in &mut self.attached {
            let (export, stage) = (&attached.export, attached.export.handover());
            if stage == HandoverStage::None || self.busy.contains(name) {
                continue;
            }
            let expects_client = stage == HandoverStage::Incoming
                && self.ledger.is_vacant(name)
                && attached.since.elapsed() < VACANCY;
            let is_deserted =
                export.is_moving() && !expects_client && !self.ledger.has_clients(name);
            attached.is_superseded |= is_deserted;
            if is_deserted || export.device().is_fenced() {
                let configured = self.wanted.get(name).filter(|wanted| wanted.last_used.is_none());
                given_up.extend(configured.map(|wanted| wanted.config.clone()));
            }
        }
        for config in given_up {
            self.make_dormant(config);
        }
    }

    fn note_fences(&mut self) {
        for (name, attached) in &mut self.attached {
            if attached.export.device().has_lost_writes() && !attached.has_lost_writes {
                attached.has_lost_writes = true;
                self.ledger.change(name, Roster::invalidate);
            }
            // Closing a volume also marks it as fenced.
            let is_new = attached.fenced_at.is_none() && !self.busy.contains(name);
            if is_new && attached.export.device().is_fenced() {
                let is_handover = attached.export.handover() != HandoverStage::None;
                if is_handover {
                    tracing::info!(
                        export = name,
                        "the handover has ended; disconnecting the clients"
                    );
                } else {
                    tracing::warn!(
                        export = name,
                        "fenced; withdrawing the export and disconnecting its clients"
                    );
                }
                attached.fenced_at = Some(Instant::now());
                self.ledger.change(name, |roster| {
                    roster.invalidate();
                    roster.is_held = false;
                });
                if let Some(wanted) = self.wanted.get_mut(name) {
                    // If the export was already being replaced, the replacement proceeds.
                    wanted.config.take_over = TakeOver::Never;
                    if attached.is_offered && wanted.last_used.is_none() && !is_handover {
                        (wanted.was_fenced, wanted.due) = (true, None);
                    }
                }
            }
        }
    }

    /// Offers, withdraws, closes and attaches exports as needed.
    fn reconcile(&mut self) {
        self.note_fences();
        self.note_handovers();
        let now = Instant::now();
        let mut unused = Vec::new();
        for (name, attached) in &mut self.attached {
            if self.busy.contains(name) {
                continue;
            }
            let export = Rc::clone(&attached.export);
            let is_wanted =
                self.wanted.get(name).is_some_and(|w| is_same(&attached.config, &w.config));
            let offer = is_wanted && !attached.is_superseded && attached.fenced_at.is_none();
            match (std::mem::replace(&mut attached.is_offered, offer), offer) {
                (false, true) => self.server.add(Rc::clone(&export)),
                (true, false) => {
                    tracing::info!(
                        export = name,
                        "export withdrawn; it closes with its last client"
                    );
                    self.server.withdraw(&export);
                }
                _ => {}
            }
            if attached.fenced_at.is_some_and(|at| now >= at + FENCED_GRACE) {
                export.disconnect();
            }
            if !offer && export.counters().is_idle() {
                // A client that is still in its handshake must not start using the export.
                export.disconnect();
                self.busy.insert(name.clone());
                unused.push(export);
            }
        }
        for export in unused {
            let keeps = self.keeps(&export);
            self.under_way.push(close(self.gateway, self.ledger, export, keeps).boxed_local());
        }
        self.serve_demands(now);
        for (name, wanted) in &self.wanted {
            let is_needed =
                wanted.last_used.is_none() || wanted.is_resuming || !wanted.waiting.is_empty();
            let is_due = is_needed && wanted.due.is_some_and(|due| due <= now);
            if is_due && !self.attached.contains_key(name) && self.busy.insert(name.clone()) {
                // A retry in the background must not fence a host when no client needs its volume.
                let is_asked =
                    !wanted.waiting.is_empty() || !(wanted.is_held_elsewhere || wanted.is_resuming);
                let open = open(
                    self.gateway,
                    self.loops,
                    self.ledger,
                    wanted.config.clone(),
                    self.gateway.take_over_after.filter(|_| is_asked),
                    self.attached(),
                    self.stop,
                );
                self.under_way.push(open.boxed_local());
            }
        }
    }
}

async fn open(
    gateway: &Gateway,
    loops: &Loops,
    ledger: &Ledger,
    config: ExportConfig,
    take_over_after: Option<Duration>,
    others: Vec<Shared>,
    stop: &CancellationToken,
) -> Done {
    let opened = async {
        check_other(&others, gateway, &config).await?;
        gateway.open(loops, ledger, &config, take_over_after, stop).await.map(Rc::new)
    };
    let opened = opened.await;
    Done::Opened(config, opened)
}

/// Flushes the export's volume, and detaches it unless it `keeps` the attachment.
async fn close(gateway: &Gateway, ledger: &Ledger, export: Shared, keeps: bool) -> Done {
    let (name, closed) = (export.name().to_owned(), export.device().close(keeps).await);
    ledger.change(&name, |roster| {
        roster.is_held &= keeps || matches!(closed, Err(CloseError::Detach(_)));
        if matches!(closed, Err(CloseError::Flush(_))) {
            roster.invalidate();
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
    gateway.metrics.remove(export.counters(), export.device().stats());
    tracing::info!(export = name, stays_attached = keeps, "export closed");
    Done::Closed(name, closed)
}

/// Brings an exclusive export's handover stage up to date.
async fn refresh(export: &Shared) {
    if export.device().contents().tenure != 0 {
        timeout(REFRESH_TIMEOUT, export.device().check_attachment()).await.unwrap_or_default();
    }
}

fn meta_code(error: &GatewayError) -> Option<MetaCode> {
    if let GatewayError::Open(OpenError::Meta { source, .. }) = error {
        Some(source.code)
    } else {
        None
    }
}

fn is_transient(error: &GatewayError) -> bool {
    matches!(error, GatewayError::Open(OpenError::Meta { source, .. }) if source.is_transient())
}

fn log_failure(export: &ExportConfig, error: &GatewayError) {
    let error = error as &dyn Error;
    tracing::error!(export = export.name(), error, "cannot attach the volume; will retry");
}

/// Returns the configuration for a retry. Unless the cluster was unreachable, `take-over=any` becomes `own`,
/// so that the retry cannot fence a client that attached in the meantime.
fn retry_config(export: ExportConfig, error: &GatewayError) -> ExportConfig {
    let unheard = meta_code(error) == Some(MetaCode::Unreachable);
    let take_over = match export.take_over {
        TakeOver::Any if !unheard => TakeOver::Own,
        configured => configured,
    };
    ExportConfig { take_over, ..export }
}

/// Fails if the volume is already exported for writing, as after a rename. Attaching it again would fence the
/// gateway's own session.
async fn check_other(
    others: &[Shared],
    gateway: &Gateway,
    export: &ExportConfig,
) -> Result<(), GatewayError> {
    if export.mode == Mode::ReadOnly || others.is_empty() {
        return Ok(());
    }
    let id = match volume_id(gateway, &export.volume).await {
        // The name may be that of a snapshot, which is always read-only.
        Err(OpenError::Meta { source, .. })
            if source.code == crate::MetaCode::NotFound && export.volume.contains('@') =>
        {
            return Ok(());
        }
        found => found?,
    };
    let writes = |other: &Shared| other.device().id() == id && !other.device().info().read_only;
    if others.iter().any(writes) {
        return Err(GatewayError::SameVolume { name: export.name().to_owned() });
    }
    Ok(())
}

fn refuse(wanted: &mut Wanted, why: &str) {
    for reply in wanted.waiting.drain(..) {
        drop(reply.send(Err(why.to_owned())));
    }
}

async fn volume_names(gateway: &Gateway) -> Result<Vec<String>, MetaError> {
    let cluster = Cluster::builder().endpoints(gateway.config.endpoints.iter()).build()?;
    let volumes = cluster.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes;
    Ok(volumes.into_iter().map(|volume| volume.name).collect())
}

/// Whether the recorded attachment of the export `name` may still exist. Waits for an answer. If the volume has had
/// another writer, the export's clients become stale.
async fn check_recorded(gateway: &Gateway, ledger: &Ledger, name: &str, volume: &str) -> bool {
    let (contents, _) = ledger.past(name);
    let volume = loop {
        match get_volume(gateway, volume).await {
            Ok(volume) if volume.id == contents.volume => break volume,
            Err(error) if error.is_transient() => sleep(TICK).await,
            Ok(_) | Err(_) => return false,
        }
    };
    // A destination's tenure is not listed, but the leader refuses an attach with another one.
    let may_be_own = |held: &rpc::Attachment| {
        held.handover() == HandoverStage::Incoming
            || held.mode() == rpc::AttachMode::Exclusive && volume.tenure == contents.tenure
    };
    let may_exist = volume.attachments.iter().any(may_be_own);
    // A new client may have attached the volume meanwhile.
    if !may_exist && volume.tenure != contents.tenure && ledger.past(name).0 == contents {
        ledger.change(name, Roster::invalidate);
    }
    may_exist
}

async fn volume_id(gateway: &Gateway, volume: &str) -> Result<VolumeId, OpenError> {
    let failed = |source| OpenError::Meta { volume: volume.to_owned(), source };
    Ok(VolumeId(get_volume(gateway, volume).await.map_err(failed)?.id))
}

async fn get_volume(gateway: &Gateway, volume: &str) -> Result<rpc::Volume, MetaError> {
    // A start or a reload looks up all exports at once.
    let meta = crate::session::shared_meta::client(&gateway.config.endpoints)?;
    let get = |mut meta: rpc::meta_client::MetaClient<_>| async move {
        meta.get_volume(rpc::GetVolumeRequest { name: volume.to_owned() }).await
    };
    meta.call(META_CALL, get).await
}

async fn next<T>(from: &mut Option<mpsc::Receiver<T>>) -> T {
    if let Some(from) = from
        && let Some(item) = from.recv().await
    {
        return item;
    }
    pending().await
}
