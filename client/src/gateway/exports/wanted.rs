//! Which exports should be attached, when to try, and the handshakes that wait for them.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    error::Error,
    rc::Rc,
    time::Duration,
};

use tidewater_proto::meta_client::{MetaCode, MetaError};
use tokio::time::Instant;

use super::{
    attached::Attached,
    catalog::{Catalog, Reply},
    handle::ExportHandle,
};
use crate::{
    gateway::{
        config::{ExportConfig, Settings, TakeOver},
        error::GatewayError,
        state::{ExportRecord, StateStore},
    },
    session::OpenError,
};

/// Pause before a volume that could not be attached is tried again.
pub(super) const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The same while a handshake waits for the metadata cluster.
const WAITING_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time for which an on-demand export stays attached without a client.
const LINGER: Duration = Duration::from_secs(1);
const FENCED: &str = "the export was fenced; reload or restart the gateway";

/// An export that should be offered.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "independent facts")]
struct Wanted {
    config: ExportConfig,
    /// The time of the next attempt to attach it. `None` after a configured export was fenced.
    due: Option<Instant>,
    /// The export was fenced, so it gets one attach attempt per reload. Retries would seize the volume as
    /// soon as its new holder detached.
    was_fenced: bool,
    /// The last attempt found another holder.
    is_held_elsewhere: bool,
    /// The last attempt had no valid key for the volume.
    lacks_key: bool,
    /// Why the last attempt failed, unless the metadata cluster gave it no answer.
    failure: Option<String>,
    /// For an on-demand export, the last time that a client asked for it or used it. `None` for a permanent export.
    last_used: Option<Instant>,
    /// Whether the export had a client at the last check, which may be several ticks ago.
    was_connected: bool,
    /// Handshakes that wait for the attachment.
    waiting: Vec<Reply<Rc<ExportHandle>>>,
    /// An earlier run's attachment is being taken back, although no client has asked for it.
    is_resuming: bool,
}

impl Wanted {
    fn on_demand(config: ExportConfig) -> Self {
        let now = Some(Instant::now());
        Self { config, due: now, last_used: now, ..Self::default() }
    }

    /// Whether a client's request triggers a retry at once. A handover may have been announced, or the key
    /// installed, since the last attempt.
    fn retries_for_clients(&self) -> bool {
        self.is_held_elsewhere || self.lacks_key
    }

    /// Explains to a client why the export is not offered.
    fn unavailability(&self) -> &str {
        if self.due.is_none() {
            return FENCED;
        }
        self.failure.as_deref().unwrap_or("the gateway is still attaching the volume; try again")
    }

    fn refuse(&mut self, why: &str) {
        for reply in self.waiting.drain(..) {
            drop(reply.send(Err(why.to_owned())));
        }
    }
}

/// The exports that the configuration and the clients ask for, by name.
pub(super) struct WantedExports<'a> {
    settings: &'a Settings,
    catalog: &'a Catalog,
    wanted: BTreeMap<String, Wanted>,
    /// Names in the configuration or its latest reload.
    listed: BTreeSet<String>,
    /// The configured exports that are attached on demand.
    dormant: BTreeMap<String, ExportConfig>,
}

impl<'a> WantedExports<'a> {
    pub(super) fn new(settings: &'a Settings, catalog: &'a Catalog) -> Self {
        let (wanted, listed, dormant) = Default::default();
        Self { settings, catalog, wanted, listed, dormant }
    }

    /// Makes `configs` the configured exports.
    pub(super) fn list(&mut self, configs: Vec<ExportConfig>) {
        let names: BTreeSet<_> = configs.iter().map(|config| config.name().to_owned()).collect();
        for removed in self.listed.difference(&names) {
            self.wanted.remove(removed);
            self.dormant.remove(removed);
        }
        self.listed = names;
        for mut config in configs {
            // If a failed attach has reduced the export's take-over policy from `Any` to `Own`, a reload must not restore `Any`.
            if let Some(known) = self.wanted.get(config.name())
                && config.take_over == TakeOver::Any
                && known.config.take_over == TakeOver::Own
            {
                config.take_over = TakeOver::Own;
            }
            self.want(config);
        }
    }

    fn want(&mut self, mut config: ExportConfig) {
        // A client that reconnects to the default export must not be given another volume.
        let is_first =
            self.settings.config.exports.first().is_some_and(|e| e.name() == config.name());
        if !is_first {
            self.catalog.has_default.set(false);
        }
        if self.settings.is_on_demand || self.dormant.contains_key(config.name()) {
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
        config.take_over.limit_to_own();
        if let Some(wanted) = self.wanted.get_mut(config.name()) {
            (wanted.config, wanted.last_used) = (config.clone(), Some(Instant::now()));
        }
        self.dormant.insert(config.name().to_owned(), config);
    }

    /// The settings with which the export `name` is attached on demand.
    pub(super) fn on_demand(&self, name: &str) -> Option<ExportConfig> {
        self.dormant.get(name).cloned().or_else(|| {
            let template = self.settings.template.clone()?;
            Some(ExportConfig { name: String::new(), volume: name.to_owned(), ..template })
        })
    }

    pub(super) fn config(&self, name: &str) -> Option<&ExportConfig> {
        self.wanted.get(name).map(|wanted| &wanted.config)
    }

    /// The settings of the export `name`, if it is wanted even without clients.
    pub(super) fn permanent(&self, name: &str) -> Option<&ExportConfig> {
        let wanted = self.wanted.get(name)?;
        wanted.last_used.is_none().then_some(&wanted.config)
    }

    /// Whether the configuration leaves it to clients to ask for `name`.
    pub(super) fn is_on_demand(&self, name: &str) -> bool {
        self.settings.template.is_some() && !self.listed.contains(name)
            || self.dormant.contains_key(name)
    }

    pub(super) fn dormant_names(&self) -> Vec<String> {
        self.dormant.keys().cloned().collect()
    }

    /// The exports that should be attached now, each with whether it may fence a silent holder.
    pub(super) fn due(&self, now: Instant) -> impl Iterator<Item = (&String, &ExportConfig, bool)> {
        self.wanted.iter().filter_map(move |(name, wanted)| {
            let is_needed =
                wanted.last_used.is_none() || wanted.is_resuming || !wanted.waiting.is_empty();
            let is_due = is_needed && wanted.due.is_some_and(|due| due <= now);
            // A retry in the background must not fence a host when no client needs its volume.
            let may_fence_silent =
                !wanted.waiting.is_empty() || !(wanted.is_held_elsewhere || wanted.is_resuming);
            is_due.then_some((name, &wanted.config, may_fence_silent))
        })
    }

    /// Whether the export `name`, which is not attached, only lacks an answer from the metadata cluster.
    pub(super) fn awaits_cluster(&self, name: &str) -> bool {
        self.wanted.get(name).is_some_and(|wanted| wanted.due.is_some() && wanted.failure.is_none())
    }

    /// Queues a handshake until the export `name` is offered. A permanent export must be `is_expected` soon.
    pub(super) fn await_export(
        &mut self,
        name: String,
        is_expected: bool,
        reply: Reply<Rc<ExportHandle>>,
    ) {
        let on_demand = self.on_demand(&name);
        let now = Instant::now();
        let wanted = match (self.wanted.entry(name), on_demand) {
            (Entry::Vacant(entry), Some(config)) => entry.insert(Wanted::on_demand(config)),
            (Entry::Occupied(entry), config)
                if config.is_some() || is_expected || entry.get().retries_for_clients() =>
            {
                entry.into_mut()
            }
            (Entry::Occupied(entry), _) => {
                return drop(reply.send(Err(entry.get().unavailability().to_owned())));
            }
            (Entry::Vacant(_), None) => return drop(reply.send(Err("no such export".to_owned()))),
        };
        if wanted.retries_for_clients() {
            wanted.due = wanted.due.map(|_| now);
        }
        wanted.waiting.push(reply);
    }

    /// Whether exactly the wanted exports are offered, and none awaits a timeout. It makes no lookups.
    /// Each change of a flag that it reads must be [announced](crate::changes::announce).
    pub(super) fn is_settled(&self, attached: &BTreeMap<String, Attached>) -> bool {
        self.wanted.keys().eq(attached.keys())
            && self.wanted.values().zip(attached.values()).all(|(wanted, attached)| {
                attached.is_settled()
                    && (wanted.last_used.is_none()
                        || wanted.was_connected && attached.export.counters.has_clients())
            })
    }

    /// Answers waiting handshakes, and drops the on-demand exports that are no longer used.
    pub(super) fn answer_waiting(
        &mut self,
        attached: &BTreeMap<String, Attached>,
        store: &StateStore,
        now: Instant,
    ) {
        self.wanted.retain(|name, wanted| {
            let offered = attached.get(name).filter(|attached| attached.is_offered);
            wanted.waiting.retain(|reply| !reply.is_closed());
            let is_connected = offered.is_some_and(|offered| !offered.export.counters.is_idle());
            let is_used = std::mem::replace(&mut wanted.was_connected, is_connected)
                || is_connected
                || !wanted.waiting.is_empty()
                || wanted.is_resuming
                // Detaching would end a handover, or unlock the volume of a client that will reconnect.
                || offered.is_some_and(|Attached { export, .. }| {
                    export.is_in_handover() || store.read(name, ExportRecord::awaits_process)
                });
            if wanted.due.is_none() {
                wanted.refuse(FENCED);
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

    /// Asks for an on-demand export that an earlier run has left attached.
    pub(super) fn resume(&mut self, name: String) {
        if let Some(config) = self.on_demand(&name) {
            let wanted = Wanted { is_resuming: true, ..Wanted::on_demand(config) };
            self.wanted.entry(name).or_insert(wanted);
        }
    }

    pub(super) fn opened(&mut self, name: &str) {
        let Some(wanted) = self.wanted.get_mut(name) else { return };
        wanted.was_fenced = false;
        wanted.is_held_elsewhere = false;
        wanted.is_resuming = false;
        wanted.lacks_key = false;
        wanted.failure = None;
        // A later attachment under this name must not fence a client that came in between.
        wanted.config.take_over.limit_to_own();
    }

    /// Schedules a retry, and refuses the waiting handshakes if the failure is final. Returns whether the caller must repeat a resumption.
    pub(super) fn failed(&mut self, config: &ExportConfig, error: &GatewayError) -> bool {
        let Some(wanted) = self.wanted.get_mut(config.name()) else { return false };
        let causes = std::iter::successors(Some(error as &dyn Error), |&error| error.source());
        let mut causes: Vec<_> = causes.map(ToString::to_string).collect();
        // Some errors already include the text of their source.
        causes.dedup_by(|cause, outer| outer.ends_with(cause.as_str()));
        let mut why = causes.join(": ");
        if error.lacks_key() {
            why.push_str("; check for VOLUME.key or VOLUME.passphrase in the gateway's key-dir");
        }
        // NBD has no code for "try again", and clients report a refusal as a missing export.
        let is_transient = meta_error(error).is_some_and(MetaError::is_transient);
        let keeps_waiting = is_transient && !wanted.waiting.is_empty();
        if keeps_waiting {
            tracing::warn!(export = config.name(), why, "a client is waiting for the export");
        } else if !wanted.waiting.is_empty() {
            tracing::warn!(export = config.name(), why, "refused a client");
        } else if error.lacks_key() && !wanted.lacks_key {
            tracing::warn!(export = config.name(), why, "the export needs a valid key in key-dir");
        }
        wanted.lacks_key = error.lacks_key();
        if !is_transient {
            wanted.refuse(&why);
        }
        wanted.failure = (!is_transient).then_some(why);
        let code = meta_error(error).map(|source| source.code);
        wanted.is_held_elsewhere = code == Some(MetaCode::Conflict);
        // An on-demand export is not retried, because its next client asks again.
        if wanted.last_used.is_some() && !keeps_waiting {
            let resumes = wanted.is_resuming && is_transient;
            self.wanted.remove(config.name());
            return resumes;
        }
        if wanted.was_fenced {
            let error = error as &dyn Error;
            tracing::warn!(export = config.name(), error, "the fenced export stays withdrawn");
            wanted.due = None;
        } else if wanted.config == *config {
            // Unless the cluster was unreachable, `take-over=any` becomes `own`, so that the retry cannot fence a
            // client that attached in the meantime.
            if code != Some(MetaCode::Unreachable) {
                wanted.config.take_over.limit_to_own();
            }
            let delay = if keeps_waiting { WAITING_RETRY_DELAY } else { RETRY_DELAY };
            wanted.due = Some(Instant::now() + delay);
        }
        false
    }

    /// Records the end of an attachment. If the volume `was_taken` while the export was offered to clients, a permanent export is
    /// not attached again until a reload.
    pub(super) fn fenced(&mut self, name: &str, was_taken: bool) {
        let Some(wanted) = self.wanted.get_mut(name) else { return };
        // If the export was already being replaced, the replacement proceeds.
        wanted.config.take_over = TakeOver::Never;
        if was_taken && wanted.last_used.is_none() {
            wanted.was_fenced = true;
            wanted.due = None;
        }
    }

    /// Attaches the export only on demand after a handover. It would otherwise seize the volume whenever the other
    /// gateway restarts.
    pub(super) fn handed_over(&mut self, name: &str) {
        if let Some(config) = self.permanent(name).cloned() {
            self.make_dormant(config);
        }
    }
}

fn meta_error(error: &GatewayError) -> Option<&MetaError> {
    if let GatewayError::Open(OpenError::Meta { source, .. }) = error { Some(source) } else { None }
}
