//! One generation of a program on the agent that holds its volumes.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::future::try_join_all;
use tidewater_proto::{
    gate_lease::{RENEW_MS, opens_at},
    meta_client::MetaError,
    rpc::{self, AgentProgress, ProgramPhase},
};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    backend::{Backend, Protocol},
    gate::Generation,
    link::{Link, Probe, RENEW, probe},
};
use crate::{
    BlockDeviceExt as _, BlockError, Open, Volume, relay::lease::now_ms, session::Primaries,
};

/// How long [`Active::release`] waits for the leader to confirm.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// The storage counts as stalled after this many missed renewals.
const STALL_RENEWALS: u64 = 3;

/// Why a generation must end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Ended {
    /// An operator stopped or switched the program over. Finish its work, then call [`Active::release`].
    #[error("the program was asked to stop")]
    Stop,
    /// The instance was fenced or has failed. Its gate is closed, and all I/O on its volumes fails.
    #[error("the instance lost its volumes")]
    Lost,
}

/// The parts of a generation that outlive a borrow of [`Active`].
#[derive(Clone)]
pub(super) struct Tenure {
    link: Arc<Link>,
    pub(super) generation: Arc<Generation>,
}

impl Tenure {
    /// Reports progress, unless the generation has already ended.
    fn report(&self, progress: AgentProgress, failure: &str) {
        self.link.report.send_if_modified(|report| {
            let is_running =
                matches!(report.progress(), AgentProgress::Starting | AgentProgress::Ready);
            let applies = report.generation == self.generation.number && is_running;
            if applies {
                report.set_progress(progress);
                failure.clone_into(&mut report.failure);
            }
            applies
        });
    }

    pub(super) fn fail(&self, reason: &str) {
        self.generation.close();
        self.report(AgentProgress::Failed, reason);
    }

    pub(super) fn is_storage_stalled(&self) -> bool {
        self.generation.lease.age_ms() > STALL_RENEWALS * RENEW_MS
    }

    /// Waits until the leader reports this generation in a phase that `wanted` accepts, or a later generation.
    /// An older one comes from a stale or restored leader, and says nothing.
    async fn phase(&self, wanted: impl Fn(ProgramPhase) -> bool) {
        let number = self.generation.number;
        let matches = |view: &rpc::AgentHeartbeatReply| {
            view.generation > number || view.generation == number && wanted(view.phase())
        };
        drop(self.link.view.subscribe().wait_for(matches).await);
    }

    async fn superseded(&self) {
        self.phase(|phase| matches!(phase, ProgramPhase::Stopped | ProgramPhase::Failed)).await;
    }

    fn is_in(&self, phase: ProgramPhase) -> bool {
        let view = self.link.view.borrow();
        view.generation == self.generation.number && view.phase() == phase
    }

    /// Renews the lease at one primary, so that an inactive segment elsewhere does not close the gate. Returns when fenced.
    async fn renew(&self, first: &[Volume]) {
        loop {
            let next = Instant::now() + RENEW;
            match probe(first, Primaries::First).await {
                Probe::Confirmed { sent_ms } => self.generation.lease.renew(sent_ms),
                Probe::Unanswered => {}
                Probe::Fenced => return,
            }
            sleep_until(next).await;
        }
    }

    /// Keeps the leader informed of whether this instance reaches all its storage. Returns when fenced.
    async fn watch_reach(&self, volumes: &[Volume]) {
        while self.link.check_reach(volumes).await {
            sleep(RENEW).await;
        }
    }
}

/// Lets a program that answers its clients directly, without the gate, check the gate's lease.
#[derive(Clone)]
pub struct LeaseCheck(Arc<Generation>);

impl LeaseCheck {
    /// Returns whether no successor can be serving yet. Check it just before each reply. A lapse may be temporary.
    pub fn is_open(&self) -> bool {
        self.0.lease.is_open()
    }
}

/// The running generation of a program, returned by [`Agent::promoted`](super::Agent::promoted).
///
/// Dropping it without [`release`](Self::release) closes the gate and the volumes, and reports a failure.
pub struct Active {
    pub(super) tenure: Tenure,
    pub(super) spec: rpc::ProgramSpec,
    volumes: Vec<Volume>,
    opens_ms: u64,
    outside_writer: u64,
}

impl Active {
    /// Adopts the attachments of a promotion, or returns `None` if the generation ends first.
    pub(super) async fn adopt(link: &Arc<Link>, view: rpc::AgentHeartbeatReply) -> Option<Self> {
        let generation = Arc::new(Generation { number: view.generation, ..Generation::default() });
        link.gate.current.send_replace(Arc::clone(&generation)).close();
        link.report.send_modify(|report| {
            report.standby = false;
            report.generation = view.generation;
            report.set_progress(AgentProgress::Starting);
        });
        let tenure = Tenure { link: Arc::clone(link), generation };
        let spec = view.spec.unwrap_or_default();
        let mut active = Self {
            tenure: tenure.clone(),
            spec,
            volumes: Vec::new(),
            opens_ms: u64::MAX,
            outside_writer: view.outside_writer,
        };
        let opened = async {
            // INV-HOLDER: nothing is opened before every volume is fenced.
            tenure.phase(|phase| phase != ProgramPhase::Fencing).await;
            if !tenure.is_in(ProgramPhase::Starting) {
                std::future::pending::<()>().await;
            }
            let opens_ms = opens_at(now_ms(), view.must_wait);
            (opens_ms, active.open(&view.attach_requests).await)
        };
        let (opens_ms, volumes) = tokio::select! {
            opened = opened => opened,
            () = tenure.phase(|phase| phase == ProgramPhase::Stopping) => {
                tenure.generation.close();
                tenure.report(AgentProgress::Released, "");
                return None;
            }
            () = tenure.superseded() => return None,
        };
        active.volumes = volumes.inspect_err(|error| tenure.fail(error)).ok()?;
        active.opens_ms = opens_ms;
        let first = [active.volumes.first()?.clone()];
        let volumes = active.volumes.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = tenure.generation.closed.cancelled() => return,
                () = tenure.renew(&first) => {}
                () = tenure.watch_reach(&volumes) => {}
                () = tenure.superseded() => {}
            }
            tenure.fail("the instance was fenced");
        });
        Some(active)
    }

    async fn open(&self, requests: &[String]) -> Result<Vec<Volume>, String> {
        let link = &self.tenure.link;
        if requests.len() != self.spec.volumes.len() {
            return Err("a volume was detached".to_owned());
        }
        let report = &link.report.borrow().clone();
        let open = |(name, request): (&String, &String)| {
            // An outage must stall I/O instead of failing it, or the file system would shut down.
            let options = Open::exclusive()
                .program(&report.program, &report.instance)
                .topology(report.topology.clone().unwrap_or_default())
                .io_timeout(Duration::MAX)
                .take_over_own()
                .failing_after_loss()
                .adopting(request.clone(), self.tenure.generation.closed.clone());
            let options = link.key_directory.iter().fold(options, Open::key_directory);
            let name = name.clone();
            async move {
                link.place_what_fits(&name)
                    .await
                    .map_err(|error| format!("place volume {name}: {error}"))?;
                link.cluster.volume(name).open(options).await.map_err(|error| error.to_string())
            }
        };
        try_join_all(self.spec.volumes.iter().zip(requests).map(open).collect::<Vec<_>>()).await
    }

    /// Returns the number of this generation. Later generations have higher numbers.
    pub fn generation(&self) -> u64 {
        self.tenure.generation.number
    }

    /// Returns the program's definition at the time of the promotion.
    pub fn spec(&self) -> &rpc::ProgramSpec {
        &self.spec
    }

    /// Returns one of the program's volumes. Its operations never time out, and fail once the generation ends.
    pub fn volume(&self, name: &str) -> Option<&Volume> {
        self.volumes.get(self.spec.volumes.iter().position(|known| known == name)?)
    }

    /// Routes a port's traffic to a local socket. Several backends of one port take turns.
    pub fn add_backend(&self, protocol: Protocol, port: &str, address: SocketAddr) -> Arc<Backend> {
        self.tenure.generation.backends.add(protocol, port, address)
    }

    /// Declares the program healthy, and opens the gate once every earlier gate's lease has expired.
    ///
    /// # Errors
    ///
    /// Fails if the generation must end first.
    pub async fn ready(&self) -> Result<(), Ended> {
        let open = async {
            while let left @ 1.. = self.opens_ms.saturating_sub(now_ms()) {
                sleep(Duration::from_millis(left)).await;
            }
            self.tenure.report(AgentProgress::Ready, "");
            self.tenure.phase(|phase| phase == ProgramPhase::Serving).await;
            if self.tenure.is_in(ProgramPhase::Serving) {
                self.tenure.generation.lease.open();
            }
            self.tenure.generation.lease.opened().await;
        };
        tokio::select! {
            biased;
            ended = self.ended() => Err(ended),
            () = open => Ok(()),
        }
    }

    /// Waits until the generation must end.
    pub async fn ended(&self) -> Ended {
        let asked = async {
            self.tenure.phase(|phase| phase == ProgramPhase::Stopping).await;
            if !self.tenure.is_in(ProgramPhase::Stopping) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            biased;
            () = self.tenure.generation.closed.cancelled() => Ended::Lost,
            () = asked => Ended::Stop,
        }
    }

    /// Returns a token that is cancelled when the gate closes permanently.
    pub fn lost(&self) -> CancellationToken {
        self.tenure.generation.closed.child_token()
    }

    /// Returns a handle that reports whether this generation may answer its clients.
    pub fn lease_check(&self) -> LeaseCheck {
        LeaseCheck(Arc::clone(&self.tenure.generation))
    }

    /// Returns a number that changes whenever anything else may have written the volumes of an iSCSI target.
    #[doc(hidden)]
    pub fn outside_writer(&self) -> u64 {
        self.outside_writer
    }

    /// Places the segments that a volume has gained by growing, so that using them does not need the meta nodes.
    /// A volume of more than 4,096 segments is left to be placed as it is written.
    ///
    /// # Errors
    ///
    /// Fails if the cluster is unreachable or full.
    pub async fn place(&self, volume: &str) -> Result<(), MetaError> {
        self.tenure.link.place(volume).await
    }

    /// Returns whether lease renewals are overdue. Health checks should not blame the program meanwhile.
    pub fn is_storage_stalled(&self) -> bool {
        self.tenure.is_storage_stalled()
    }

    /// Returns whether the meta leader answers heartbeats. Without it, no standby can be promoted.
    pub fn can_fail_over(&self) -> bool {
        now_ms().saturating_sub(self.tenure.link.answered_ms.load(Relaxed))
            < self.spec.dead_after_ms
    }

    /// Closes the gate and the volumes, and asks the leader for a failover.
    pub fn fail(&self, reason: &str) {
        self.tenure.fail(reason);
    }

    /// Closes the gate, flushes the volumes and hands them back, which lets a successor open its gate at once.
    ///
    /// # Errors
    ///
    /// Fails if a volume cannot be flushed. The generation then ends as a failure.
    pub async fn release(self) -> Result<(), BlockError> {
        self.tenure.generation.lease.close();
        let flushed =
            try_join_all(self.volumes.iter().map(Volume::flush).collect::<Vec<_>>()).await;
        flushed.inspect_err(|error| self.fail(&format!("flush: {error}")))?;
        self.tenure.report(AgentProgress::Released, "");
        self.tenure.generation.close();
        drop(timeout(RELEASE_TIMEOUT, self.tenure.superseded()).await);
        Ok(())
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.tenure.fail("the instance ended without releasing its volumes");
    }
}
