//! The life cycle of a gateway's exports: attaching in the background, reloads and withdrawal.
//!
//! ```text
//! wanted ── attach ──► offered ── removed, changed or fenced ──► withdrawn ── last client gone ──► closing
//!    ▲ retry                ▲──────────────── listed again ──────────┘
//! ```
//!
//! A name has at most one attachment, so a replacement is attached only after its predecessor has closed.

use std::{
    collections::{BTreeMap, BTreeSet},
    error::Error,
    future::pending,
    pin::pin,
    rc::Rc,
    time::Duration,
};

use futures::{
    FutureExt as _, StreamExt as _,
    future::{LocalBoxFuture, join_all},
    stream::FuturesUnordered,
};
use tidewater_proto::rpc::HandoverStage;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, sleep},
};

use super::{
    attached::Attached,
    catalog::{Catalog, Query},
    handle::ExportHandle,
    tasks::{Done, Tasks, refresh},
    wanted::{RETRY_DELAY, WantedExports},
};
use crate::{
    changes::ANNOUNCED,
    gateway::{config::ExportConfig, error::GatewayError, state::ExportRecord},
};

/// How long startup waits for all volumes. After this, serving begins as soon as one is attached.
const STARTUP_WAIT: Duration = Duration::from_secs(5);
/// Interval between reconciliations while an export is changing.
const TICK: Duration = Duration::from_millis(200);
/// Interval at which meta is asked about the attachments that no heartbeat has confirmed. It must exceed the
/// heartbeats' period.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// All exports of a gateway, by name.
pub(crate) struct Manager<'a> {
    tasks: Tasks<'a>,
    catalog: &'a Catalog,
    wanted: WantedExports<'a>,
    attached: BTreeMap<String, Attached>,
    /// Names that are being attached or closed.
    busy: BTreeSet<String>,
    under_way: FuturesUnordered<LocalBoxFuture<'a, Done>>,
    /// The first failure to flush a withdrawn export.
    lost: Option<GatewayError>,
}

impl<'a> Manager<'a> {
    /// Starts attaching the gateway's configured exports.
    pub(crate) fn new(tasks: Tasks<'a>, catalog: &'a Catalog) -> Self {
        let wanted = WantedExports::new(tasks.settings, catalog);
        let (attached, busy, under_way, lost) = Default::default();
        let mut exports = Self { tasks, catalog, wanted, attached, busy, under_way, lost };
        exports.wanted.list(tasks.settings.config.exports.clone());
        exports.reconcile();
        exports
    }

    /// Waits for the exports that attach during startup, and offers them in configuration order. Fails if none attaches.
    pub(crate) async fn start_up(&mut self) -> Result<(), GatewayError> {
        let late = sleep(STARTUP_WAIT);
        let mut error = None;
        tokio::pin!(late);
        loop {
            tokio::select! {
                done = self.under_way.next() => match done {
                    Some(Done::Opened(config, Err(failure))) => {
                        tracing::error!(export = config.name(), error = &failure as &dyn Error, "cannot attach the volume; will retry");
                        self.failed(&config, &failure);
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
        for config in &self.tasks.settings.config.exports {
            if let Some(attached) = self.attached.get_mut(config.name()) {
                attached.is_offered = true;
                self.catalog.offer(Rc::clone(&attached.export));
            }
        }
        Ok(())
    }

    /// Until shutdown, keeps the catalog in line with `reloads` and the cluster.
    pub(crate) async fn run(
        &mut self,
        mut reloads: Option<mpsc::Receiver<Vec<ExportConfig>>>,
        mut queries: mpsc::Receiver<Query>,
    ) {
        let mut tick = interval(TICK);
        let mut check = interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        if self.attached.is_empty() {
            self.start(self.tasks.probe_cluster());
        }
        for name in self.tasks.store.left_attached() {
            self.resume(name, Duration::ZERO);
        }
        // Reloads take effect in order.
        let mut is_reloading = false;
        let mut changed = pin!(ANNOUNCED.notified());
        let mut is_settled = false;
        loop {
            tokio::select! {
                biased;
                () = self.tasks.stop.cancelled() => return,
                Some(done) = self.under_way.next() => {
                    is_reloading &= !matches!(done, Done::Reloaded(..));
                    self.finish(done);
                }
                Some(query) = queries.recv() => self.answer(query),
                list = next(&mut reloads), if !is_reloading => {
                    is_reloading = true;
                    self.check(Some(list));
                }
                _ = check.tick() => {
                    self.check(None);
                    is_settled = false;
                    continue;
                }
                () = &mut changed, if is_settled => {
                    is_settled = false;
                    continue;
                }
                _ = tick.tick(), if !is_settled => {
                    // Subscribe before scanning the exports, so that no change between the two steps is missed.
                    changed.set(ANNOUNCED.notified());
                    is_settled = self.wanted.is_settled(&self.attached);
                    if is_settled {
                        continue;
                    }
                }
            }
            is_settled = false;
            self.reconcile();
        }
    }

    /// Every export whose volume is attached.
    pub(crate) fn attached(&self) -> Vec<Rc<ExportHandle>> {
        self.attached.values().map(|attached| Rc::clone(&attached.export)).collect()
    }

    /// Whether the export's attachment stays when it closes, to protect the disk of a client that may reconnect.
    pub(crate) fn stays_attached(&self, export: &ExportHandle) -> bool {
        (self.wanted.is_on_demand(export.name()) || export.handover() != HandoverStage::None)
            && (self.tasks.store.has_directory() || !self.tasks.stop.is_cancelled())
            && !export.is_fenced()
            && self.attached.get(export.name()).is_some_and(|attached| !attached.is_superseded)
            && self.tasks.store.read(export.name(), ExportRecord::awaits_reconnect)
    }

    /// Flushes and closes all volumes. Call it once all connections have ended.
    pub(crate) async fn close(&mut self) -> Result<(), GatewayError> {
        while let Some(done) = self.under_way.next().await {
            self.finish(done);
        }
        // Refresh these sessions first, in case one has missed a handover. Releasing its attachment would then pass the lock to
        // another host, although a client may still reconnect here.
        let mut released = self.attached();
        released.retain(|export| {
            self.tasks.store.read(export.name(), ExportRecord::awaits_reconnect)
                && !self.stays_attached(export)
        });
        join_all(released.iter().map(|export| refresh(export))).await;
        self.note_fences();
        for export in self.attached() {
            let stays_attached = self.stays_attached(&export);
            let closed = self.tasks.close(export, stays_attached).await;
            self.finish(closed);
        }
        self.lost.take().map_or(Ok(()), Err)
    }

    fn start(&self, task: impl Future<Output = Done> + 'a) {
        self.under_way.push(task.boxed_local());
    }

    fn answer(&mut self, query: Query) {
        let settings = self.tasks.settings;
        match query {
            Query::Names(reply) if settings.template.is_none() => {
                drop(reply.send(Ok(self.wanted.dormant_names())));
            }
            Query::Names(reply) => self.start(self.tasks.list_volumes(reply)),
            Query::MayExist(name, reply) => {
                match self.wanted.config(&name).cloned().or_else(|| self.wanted.on_demand(&name)) {
                    Some(config) => self.start(self.tasks.may_exist(config.volume, reply)),
                    None => drop(reply.send(Ok(false))),
                }
            }
            Query::IsReadOnly(name, reply) => {
                let config =
                    self.wanted.config(&name).cloned().or_else(|| self.wanted.on_demand(&name));
                drop(reply.send(Ok(
                    config.is_some_and(|config| config.mode == crate::open::Mode::ReadOnly),
                )));
            }
            Query::Export(name, reply) => {
                let default = settings.config.exports.first().filter(|_| name.is_empty());
                let name = default.map_or(name, |config| config.name().to_owned());
                let Some(Attached { export, .. }) = self.attached.get(&name) else {
                    let is_expected = self.wanted.awaits_cluster(&name);
                    return self.wanted.await_export(name, is_expected, reply);
                };
                let is_on_demand = self.wanted.permanent(&name).is_none();
                self.start(self.tasks.look_up(Rc::clone(export), is_on_demand, reply));
            }
        }
    }

    /// Takes back an on-demand export's attachment after `delay`, if it still exists. An idle QEMU does not reconnect,
    /// but its volume needs heartbeats, and must be released when QEMU has exited.
    fn resume(&self, name: String, delay: Duration) {
        if let Some(config) = self.wanted.on_demand(&name) {
            self.start(self.tasks.find_left(name, config.volume, delay));
        }
    }

    /// Asks meta about the attachments that no heartbeat has confirmed, or about all of them before a `reload`.
    fn check(&self, reload: Option<Vec<ExportConfig>>) {
        let is_due = |each: &&Attached| reload.is_some() || !each.export.take_confirmation();
        let due: Vec<_> =
            self.attached.values().filter(is_due).map(|each| Rc::clone(&each.export)).collect();
        if reload.is_some() || !due.is_empty() {
            self.start(self.tasks.check(due, reload));
        }
    }

    fn finish(&mut self, done: Done) {
        match done {
            Done::Opened(config, Ok(export)) => {
                let name = config.name().to_owned();
                self.busy.remove(&name);
                self.wanted.opened(&name);
                self.attached.insert(name, Attached::new(export));
            }
            Done::Opened(config, Err(error)) => {
                tracing::debug!(export = config.name(), %error, "attach failed");
                self.failed(&config, &error);
            }
            Done::Closed(name, closed) => {
                self.busy.remove(&name);
                self.attached.remove(&name);
                if let Err(error) = closed {
                    tracing::error!(error = &error as &dyn Error, "unflushed writes may be lost");
                    self.lost.get_or_insert(error);
                }
            }
            Done::LeftAttached(name) if !self.attached.contains_key(&name) => {
                self.wanted.resume(name);
            }
            Done::LeftAttached(_) | Done::Checked => {}
            Done::LookedUp(export, reply, is_superseded) => {
                if let Some(attached) = self.attached.get_mut(export.name()) {
                    attached.is_superseded |=
                        is_superseded && Rc::ptr_eq(&attached.export, &export);
                }
                if is_superseded && export.counters.has_clients() {
                    tracing::warn!(
                        export = export.name(),
                        "the name now refers to another volume; a new client waits until the old volume's clients leave"
                    );
                }
                let is_offered = self.attached.get(export.name()).is_some_and(|a| a.is_offered);
                self.wanted.await_export(export.name().to_owned(), is_offered, reply);
            }
            Done::Reloaded(list, superseded) => {
                for attached in self.attached.values_mut() {
                    attached.is_superseded =
                        superseded.iter().any(|e| Rc::ptr_eq(e, &attached.export));
                }
                self.note_fences();
                self.wanted.list(list);
            }
        }
    }

    fn failed(&mut self, config: &ExportConfig, error: &GatewayError) {
        self.busy.remove(config.name());
        if error.lacks_key() {
            self.tasks.metrics.key_failed();
        }
        if self.wanted.failed(config, error) {
            self.resume(config.name().to_owned(), RETRY_DELAY);
        }
    }

    fn note_fences(&mut self) {
        for (name, attached) in &mut self.attached {
            attached.note_loss(self.tasks.store);
            // Closing a volume also marks it as fenced.
            if !self.busy.contains(name)
                && let Some(stage) = attached.note_fence(self.tasks.store)
            {
                self.wanted.fenced(name, attached.is_offered && stage == HandoverStage::None);
            }
        }
    }

    /// Offers, withdraws, closes and attaches exports as needed.
    fn reconcile(&mut self) {
        self.note_fences();
        for (name, attached) in &mut self.attached {
            if !self.busy.contains(name) && attached.note_handover(self.tasks.store) {
                self.wanted.handed_over(name);
            }
        }
        let now = Instant::now();
        let mut unused = Vec::new();
        for (name, attached) in &mut self.attached {
            if !self.busy.contains(name)
                && attached.reconcile(self.wanted.config(name), self.catalog, now)
            {
                self.busy.insert(name.clone());
                unused.push(Rc::clone(&attached.export));
            }
        }
        for export in unused {
            let stays_attached = self.stays_attached(&export);
            self.start(self.tasks.close(export, stays_attached));
        }
        self.wanted.answer_waiting(&self.attached, self.tasks.store, now);
        for (name, config, may_fence_silent) in self.wanted.due(now) {
            if !self.attached.contains_key(name) && self.busy.insert(name.clone()) {
                self.start(self.tasks.open(config.clone(), may_fence_silent, self.attached()));
            }
        }
    }
}

async fn next<T>(from: &mut Option<mpsc::Receiver<T>>) -> T {
    if let Some(from) = from
        && let Some(item) = from.recv().await
    {
        return item;
    }
    pending().await
}
