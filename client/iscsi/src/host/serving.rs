//! Serves a target while this host is its active instance, from promotion until fencing or a switchover.

use std::{
    collections::BTreeMap,
    convert::Infallible,
    future::pending,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use futures::future::join_all;
use tidewater_client::{
    BlockDevice as _, Volume,
    agent::{Active, Ended, LeaseCheck},
};
use tidewater_proto::{iscsi::REPORTED_SESSIONS_MAX, rpc};
use tokio::{
    sync::{Mutex, watch},
    time::{sleep, timeout},
};

use super::{Shared, target::Target};
use crate::{Permission, Record, RecordError, Unit, UnitConfig};

/// Pause between attempts to place the segments of a grown volume.
const PLACEMENT_RETRY: Duration = Duration::from_secs(5);
/// A unit whose thread is busy must not delay the reports about other targets.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// From this length on, the record of initiators drops those that are no longer allowed.
const REMEMBERED_MAX: usize = 1_024;

/// Each initiator that has logged in, and the target's outside writer at that time.
type Logins = BTreeMap<String, u64>;

pub(super) struct Serving {
    pub(super) unit: Unit,
    pub(super) lease: LeaseCheck,
    generation: u64,
    outside_writer: u64,
    record: Mutex<Record<Volume, Logins>>,
    /// The record's content, for readers that must not wait for a write.
    logins: watch::Sender<Logins>,
    /// The version of the latest access list whose removals are complete.
    enforced_version: AtomicU64,
}

/// Serves until the generation ends or the target stops. Returns the problem if the generation could not start.
pub(super) async fn run(shared: &Shared, target: &Target, active: Active) -> Result<(), String> {
    let started = tokio::select! {
        started = Serving::start(shared, target, &active) => Some(started),
        _ = active.ended() => None,
        () = target.stopping.cancelled() => None,
    };
    let serving = started.transpose().inspect_err(|problem| active.fail(problem))?;
    if let Some(serving) = serving {
        let serve = async {
            active.ready().await?;
            tracing::info!(target = target.name, serving.generation, "serving");
            target.state.send_modify(|state| state.serving = Some(Arc::clone(&serving)));
            shared.wanted.notify_one();
            tokio::select! {
                ended = active.ended() => Err::<(), Ended>(ended),
                never = serving.enforce_access(shared, target) => match never {},
                never = serving.follow_size(&active) => match never {},
            }
        };
        target.stopping.run_until_cancelled(serve).await;
        target.state.send_modify(|state| state.serving = None);
        let limit = Duration::from_millis(active.spec().stop_timeout_ms);
        if timeout(limit, serving.unit.stop()).await.is_err() {
            // Only fencing keeps these writes from overtaking those of the next generation.
            active.fail("its writes did not finish");
        }
    }
    if active.lost().is_cancelled() {
        tracing::warn!(target = target.name, "this host has lost the target's volumes");
    } else if let Err(error) = active.release().await {
        tracing::warn!(target = target.name, %error, "cannot release the target's volumes");
    }
    Ok(())
}

/// The disk and the state volume.
fn volumes(active: &Active) -> Result<[&Volume; 2], String> {
    let volume = |index: usize| active.volume(active.spec().volumes.get(index)?);
    let both = volume(0).zip(volume(1)).ok_or("the program is no longer a target")?;
    Ok(both.into())
}

impl Serving {
    async fn start(shared: &Shared, target: &Target, active: &Active) -> Result<Arc<Self>, String> {
        let [disk, state] = volumes(active)?;
        if disk.id() != target.stamp.volume_id {
            return Err("the target's volume was replaced".to_owned());
        }
        // An initiator must be able to log in, and to preempt another, on a full cluster.
        state.use_reserve_for(|_, _| true).await;
        // `iscsi deny` does not wait for standbys.
        target.read_access(shared).await?;
        let record = Record::<_, Logins>::open(state.clone(), target.stamp.clone()).await;
        let record = record.map_err(|error| format!("read the state volume: {error}"))?;
        let lease = active.lease_check();
        let config = UnitConfig {
            target: target.iqn.clone(),
            cluster_id: target.stamp.cluster_id.clone(),
            volume_id: disk.id(),
            size_bytes: disk.info().size_bytes,
            is_serving: Box::new({
                let lease = lease.clone();
                move || lease.is_open()
            }),
            lost: active.lost(),
        };
        let unit = Unit::start(config, disk, state.clone()).await;
        Ok(Arc::new(Self {
            unit: unit.map_err(|error| error.to_string())?,
            lease,
            generation: active.generation(),
            outside_writer: active.outside_writer(),
            logins: watch::Sender::new(record.content().clone()),
            record: Mutex::new(record),
            enforced_version: AtomicU64::new(0),
        }))
    }

    /// Whether the initiator may have cached data that a rollback or another writer has since replaced.
    pub(super) fn is_stale(&self, initiator: &str, permission: &Permission) -> bool {
        permission.restarted_after != self.outside_writer
            && self.logins.borrow().get(initiator).is_some_and(|&seen| seen != self.outside_writer)
    }

    /// Durably records that an initiator is about to use the disk. Run it to completion.
    pub(super) async fn record_login(
        &self,
        target: &Target,
        initiator: String,
    ) -> Result<(), RecordError> {
        let mut record = self.record.lock().await;
        if record.content().get(&initiator) == Some(&self.outside_writer) {
            return Ok(());
        }
        let mut logins = record.content().clone();
        if logins.len() >= REMEMBERED_MAX {
            logins.retain(|name, _| target.access.borrow().1.initiators.contains_key(name));
        }
        logins.insert(initiator, self.outside_writer);
        record.store(logins.clone()).await?;
        self.logins.send_replace(logins);
        Ok(())
    }

    /// Ends the sessions of the initiators that are no longer allowed. The record names every initiator with a session.
    async fn enforce_access(&self, shared: &Shared, target: &Target) -> Infallible {
        let mut access = target.access.subscribe();
        loop {
            let (version, list) = access.borrow_and_update().clone();
            let mut denied = self.logins.borrow().clone();
            denied.retain(|name, _| !list.initiators.contains_key(name));
            join_all(denied.keys().map(|name| self.unit.evict(name))).await;
            self.enforced_version.store(version, Relaxed);
            shared.wanted.notify_one();
            access.changed().await.expect("the target owns the sender");
        }
    }

    /// Announces each new size once its segments are placed, so that using them does not need the meta nodes.
    async fn follow_size(&self, active: &Active) -> Infallible {
        let Ok([disk, _]) = volumes(active) else { return pending().await };
        let name = &active.spec().volumes[0];
        let mut size_bytes = disk.info().size_bytes;
        loop {
            let mut has_warned = false;
            while let Err(error) = active.place(name).await {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(volume = name, %error, "cannot place the volume's new segments");
                }
                sleep(PLACEMENT_RETRY).await;
            }
            self.unit.grow(size_bytes);
            let Ok(grown) = disk.resized(size_bytes).await else { return pending().await };
            size_bytes = grown;
        }
    }

    pub(super) async fn report(&self, target: &Target, host: &mut rpc::IscsiHost) {
        host.generation = self.generation;
        host.access_version = self.enforced_version.load(Relaxed);
        host.stale_initiators = {
            let access = target.access.borrow();
            let stale = access.1.initiators.iter().filter(|(name, own)| self.is_stale(name, own));
            stale.map(|(name, _)| name.clone()).collect()
        };
        let status = timeout(STATUS_TIMEOUT, self.unit.status()).await.unwrap_or_default();
        host.reserved_by = status.reservation.unwrap_or_default();
        let sessions = status.sessions.into_iter().take(REPORTED_SESSIONS_MAX);
        let sessions = sessions.map(|session| rpc::IscsiSession {
            initiator: session.initiator,
            address: session.address.to_string(),
            portal: session.portal.to_string(),
            age_ms: session.age.as_millis() as u64,
            commands: session.commands,
            read_bytes: session.read_bytes,
            written_bytes: session.written_bytes,
        });
        host.sessions = sessions.collect();
    }
}
