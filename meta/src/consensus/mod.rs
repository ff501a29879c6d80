//! The Raft group as handlers and loops use it: proposals, linearizable reads and bounded waits.

pub(crate) mod caller;
mod failure;
pub(crate) mod group;
mod links;
mod pending;
mod text;

use std::{future::Future, sync::Arc, time::Duration};

use openraft::{
    BasicNode, ChangeMembers, ReadPolicy,
    async_runtime::watch::WatchReceiver,
    errors::{
        ChangeMembershipError, ClientWriteError, Fatal, ForwardToLeader, LinearizableReadError,
        RaftError,
    },
    impls::ProgressResponder,
    raft::ClientWriteResponse,
};
use tidewater_proto::{feature_level::RELEASE_0_5, reason::Reason, rpc};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use self::{group::Group, pending::Pending};
use crate::{
    environment::Environment,
    fleet::Millis,
    raft::{
        Metrics, Raft, StoredMembership, TypeConfig,
        disk::DiskMonitor,
        live::{Live, View, ViewGuard},
        peers::Peers,
    },
    reports::Clients,
    state::{
        command::{Command, Proposal},
        outcome::{Applied, Rejected},
        precondition::Precondition,
    },
};

pub(crate) use self::failure::{Failure, LEADER, Reply};

/// Time allowed for a command to be committed and applied, besides the [allowance](Consensus::commit_allowance).
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Retry interval while a new leader awaits its quorum or a membership change is in progress.
const RETRY: Duration = Duration::from_millis(20);

fn not_leader(forward: ForwardToLeader<TypeConfig>) -> Failure {
    Failure::NotLeader { leader: forward.leader_node.map(|node| node.addr) }
}

fn write_failure(error: RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> Failure {
    match error {
        RaftError::APIError(ClientWriteError::ForwardToLeader(forward)) => not_leader(forward),
        // Includes entries overwritten locally by a new leader. Their outcome is unknown, because another
        // node may still commit them.
        other => Failure::Raft(other.to_string()),
    }
}

/// Whether another membership change is running or came between the two steps of this one, or the leader has yet to
/// commit an entry of its term.
fn is_in_progress(error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> bool {
    matches!(
        error,
        RaftError::APIError(
            ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_)
            ) | ClientWriteError::PreconditionFailed(_)
        )
    )
}

fn read_failure(error: RaftError<TypeConfig, LinearizableReadError<TypeConfig>>) -> Failure {
    match error {
        RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)) => not_leader(forward),
        RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)) => Failure::NoMajority,
        RaftError::Fatal(other) => Failure::Raft(other.to_string()),
    }
}

/// This node's membership of the Raft group, the state that it has applied, and the clocks that time its proposals.
/// Tests substitute another [`Group`].
pub(crate) struct Consensus<G = Raft> {
    pub(crate) id: u64,
    pub(crate) raft: G,
    pub(crate) live: Arc<Live>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) disk: Arc<DiskMonitor>,
    /// Cancelled at shutdown, which interrupts every wait.
    pub(crate) closing: CancellationToken,
    /// Used only to add the holder's status to a refusal.
    clients: Arc<Clients>,
    environment: Box<dyn Environment>,
    pending: Pending,
}

impl<G: Group> Consensus<G> {
    pub(crate) fn new(
        id: u64,
        raft: G,
        live: Arc<Live>,
        peers: Arc<Peers>,
        disk: Arc<DiskMonitor>,
        clients: Arc<Clients>,
        environment: impl Environment,
    ) -> Self {
        let closing = CancellationToken::new();
        let environment = Box::new(environment);
        Self {
            id,
            raft,
            live,
            peers,
            disk,
            closing,
            clients,
            environment,
            pending: Pending::default(),
        }
    }

    /// Locks the applied state. It may be stale, unless [`Consensus::linearized`] came first.
    pub(crate) fn view(&self) -> ViewGuard<'_> {
        self.live.read()
    }

    /// The current term if this node is the leader and may run its loops, which assume feature level 5 or higher.
    pub(crate) fn led_term(&self) -> Option<u64> {
        self.raft.led_term().filter(|_| !self.live.awaits_raise())
    }

    /// Proposes a planner's batch, waits until it is applied, and returns the rejections.
    pub(crate) async fn propose_batch(&self, commands: Vec<Command>) -> Vec<Rejected> {
        if commands.is_empty() {
            return Vec::new();
        }
        let now_ms = self.wall_ms();
        let proposals = commands.into_iter().map(|command| Proposal { now_ms, command }).collect();
        self.raft.propose_all(proposals).await.into_iter().filter_map(Result::err).collect()
    }

    /// The time to add to a timeout that covers a commit. It is zero unless the leader is committing slowly.
    pub(crate) fn commit_allowance(&self) -> Duration {
        self.peers.timing.commit_allowance()
    }

    /// See [`Environment::now`].
    pub(crate) fn now(&self) -> Millis {
        self.environment.now()
    }

    /// See [`Environment::wall_ms`].
    pub(crate) fn wall_ms(&self) -> u64 {
        self.environment.wall_ms()
    }

    /// See [`Environment::unique_name`].
    pub(crate) fn unique_name(&self) -> String {
        self.environment.unique_name()
    }
}

impl Consensus {
    pub(crate) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The newest membership in the log, which may not be committed yet.
    pub(crate) fn members(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.metrics().borrow_watched().membership_config)
    }

    /// Drops what is known about nodes that have left the group.
    pub(crate) fn forget_removed_peers(&self) {
        let members = self.members();
        // The metrics are empty until the Raft core has started.
        if members.log_id().is_some() {
            self.peers.retain(|id| members.membership().get_node(&id).is_some());
        }
    }

    /// Runs `work` until it completes, `limit` and the commit allowance elapse, or the node shuts down.
    fn bounded<T>(
        &self,
        limit: Duration,
        late: Failure,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = Reply<T>> {
        // Raft's futures take kilobytes, which every handler would otherwise contain.
        let work = Box::pin(work);
        async move {
            let due = Instant::now() + limit;
            let expiry = async {
                sleep_until(due).await;
                while due.elapsed() < self.commit_allowance() {
                    tokio::time::sleep(RETRY).await;
                }
            };
            tokio::select! {
                biased;
                done = work => Ok(done),
                () = expiry => Err(late),
                () = self.closing.cancelled() => Err(Failure::Stopping),
            }
        }
    }

    /// Commits the command and applies it.
    pub(crate) async fn propose(&self, command: Command) -> Reply<Applied> {
        text::check(&command)?;
        let level = command.required_level();
        if self.live.read().state.check_level(level).is_err() {
            // The local state may be stale, so only a confirmed leader refuses.
            self.linearized().await?;
            self.live.read().state.check_level(level)?;
        }
        let proposal = Proposal { now_ms: self.wall_ms(), command: self.attributed(command) };
        let written = self.commit(async {
            loop {
                match self.write(proposal.clone()).await {
                    Err(error) if self.awaits_lease(&error) => tokio::time::sleep(RETRY).await,
                    done => return done,
                }
            }
        });
        let outcome = written.await?.map_err(write_failure)?.data;
        Ok(outcome.map_err(|rejected| self.explain(rejected))?)
    }

    /// Appends the proposal to the log once no equal command awaits its commit, and returns the outcome.
    async fn write(
        &self,
        proposal: Proposal,
    ) -> Result<ClientWriteResponse<TypeConfig>, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>
    {
        let term = self.raft.led_term().unwrap_or_default();
        let turn = self.pending.turn(term, &proposal.command).await;
        let (responder, outcome) = ProgressResponder::complete_only();
        self.raft.client_write_ff(proposal, Some(responder)).await.map_err(RaftError::Fatal)?;
        // The entry stays in the log if the caller gives up, so the turn must outlive the caller.
        let awaited = tokio::spawn(async move {
            let outcome = outcome.await.ok();
            drop(turn);
            outcome
        });
        let outcome = awaited.await.ok().flatten().ok_or(RaftError::Fatal(Fatal::Stopped))?;
        outcome.map_err(RaftError::APIError)
    }

    /// Returns a command that takes effect only if the preconditions hold. Below feature level 6 the log cannot carry
    /// them, so this leader checks them instead.
    pub(crate) async fn guard(
        &self,
        preconditions: impl IntoIterator<Item = Option<Precondition>>,
        command: Command,
    ) -> Reply<Command> {
        let preconditions: Vec<_> = preconditions.into_iter().flatten().collect();
        if preconditions.is_empty() {
            return Ok(command);
        }
        self.linearized().await?;
        let state = &self.view().state;
        if state.feature_level() >= RELEASE_0_5 {
            return Ok(Command::Guarded { preconditions, command: command.into() });
        }
        preconditions.iter().try_for_each(|precondition| precondition.check(state))?;
        Ok(command)
    }

    /// Like [`Self::propose`], for a request whose reply is empty.
    pub(crate) async fn execute(&self, command: Command) -> Reply<rpc::Empty> {
        self.propose(command).await.map(|_| rpc::Empty {})
    }

    /// Like [`Self::propose`], for a loop that tries again in its next round. Logs `failed` on an error.
    pub(crate) async fn attempt(&self, command: Command, failed: &str) {
        if let Err(error) = self.propose(command).await {
            tracing::debug!(%error, "{failed}");
        }
    }

    /// Adds what is known about the holder's process, heartbeat or handover to a refusal that names an attachment.
    fn explain(&self, rejected: Rejected) -> Rejected {
        let Rejected::Attached { session, .. } = &rejected else { return rejected };
        let term = self.raft.led_term().unwrap_or_default();
        let view = self.live.read();
        let row = view.state.attachments.get(session);
        let handover = row.and_then(|row| view.state.handover(row.volume));
        let announced = handover
            .map(|to| format!("a handover is announced for one client on host {:?}", to.host));
        let advice = row.and_then(|row| self.clients.holders().advice(term, row, self.now()));
        let unnamed = row.filter(|row| row.holder.program.is_empty()).and_then(|row| {
            let process = row.process.as_ref()?.description()?.escape_debug();
            let host = &row.holder.host;
            Some(format!("volume is attached in session {} by {process}, host {host:?}", session.0))
        });
        let message = match (unnamed, advice.or(announced)) {
            (None, None) => return rejected,
            (None, Some(advice)) => format!("{rejected}; {advice}"),
            (Some(holder), None) => holder,
            (Some(holder), Some(advice)) => format!("{holder}; {advice}"),
        };
        Rejected::conflict(message).because(Reason::Attached)
    }

    /// Names the request's authenticated caller as the command's actor. Skipped until an old cluster's feature level has
    /// been raised, because an old meta node may be unable to decode the actor.
    fn attributed(&self, command: Command) -> Command {
        match caller::caller().filter(|_| !self.live.awaits_raise()) {
            Some(caller) => Command::By { actor: caller.to_string(), command: command.into() },
            None => command,
        }
    }

    /// Whether nothing was proposed because this leader has yet to hear from a quorum, as at the start
    /// of its term.
    fn awaits_lease(&self, error: &RaftError<TypeConfig, ClientWriteError<TypeConfig>>) -> bool {
        let unled = matches!(
            error,
            RaftError::APIError(ClientWriteError::ForwardToLeader(f)) if f.leader_id.is_none()
        );
        unled && self.check_leads().is_ok()
    }

    /// Waits for a change of the log to be committed.
    pub(crate) async fn commit<T>(&self, work: impl Future<Output = T>) -> Reply<T> {
        let late = Failure::NoQuorum { limit_ms: COMMIT_TIMEOUT.as_millis() as u64 };
        self.bounded(COMMIT_TIMEOUT, late, work).await
    }

    /// Changes the Raft membership, retrying while another change is in progress.
    pub(crate) async fn reconfigure<T, F>(
        &self,
        limit: Duration,
        change: impl Fn() -> F,
    ) -> Reply<T>
    where
        F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
    {
        let late = Failure::NoQuorum { limit_ms: limit.as_millis() as u64 };
        let changed = self.bounded(limit, late, async {
            loop {
                match Box::pin(change()).await {
                    Err(error) if is_in_progress(&error) => tokio::time::sleep(RETRY).await,
                    done => return done,
                }
            }
        });
        changed.await?.map_err(write_failure)
    }

    /// [Reconfigures](Self::reconfigure) the group. Removed voters do not stay as learners.
    pub(crate) async fn change_members(
        &self,
        limit: Duration,
        change: ChangeMembers<u64, BasicNode>,
    ) -> Reply<()> {
        self.reconfigure(limit, || self.raft.change_membership(change.clone(), false))
            .await
            .map(drop)
    }

    /// Waits until the local state includes everything committed before the call, and returns the term. Fails
    /// on a follower.
    pub(crate) async fn linearized(&self) -> Reply<u64> {
        let read = self.commit(self.raft.ensure_linearizable(ReadPolicy::ReadIndex)).await?;
        read.map(|read| read.committed_leader_id().term).map_err(read_failure)
    }

    /// Like [`Self::linearized`], but also fails during a restore.
    pub(crate) async fn authoritative(&self) -> Reply<u64> {
        let term = self.linearized().await?;
        self.check_decides().map(|()| term)
    }

    /// Fails if the leader lease has expired, in which case another node may have been elected.
    pub(crate) async fn check_lease(&self) -> Reply<()> {
        let read = self.commit(self.raft.ensure_linearizable(ReadPolicy::LeaseRead)).await?;
        read.map(|_| ()).map_err(read_failure)
    }

    /// Fails while the cluster, restored from a backup, waits for its chunkservers.
    pub(crate) fn check_decides(&self) -> Reply<()> {
        match self.live.read().state.restoring() {
            Some(_) => Err(Rejected::Restoring.into()),
            None => Ok(()),
        }
    }

    /// Returns the term if this node believes that it is the leader. Does not contact a quorum.
    pub(crate) fn check_leads(&self) -> Reply<u64> {
        if let Some(term) = self.raft.led_term() {
            return Ok(term);
        }
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let leader = metrics.current_leader.and_then(|id| members.get_node(&id));
        Err(Failure::NotLeader { leader: leader.map(|node| node.addr.clone()) })
    }

    /// Runs `check` after each state change until it returns a value. `what` names the condition in the
    /// timeout error.
    pub(crate) async fn wait_until<T>(
        &self,
        limit: Duration,
        what: &'static str,
        mut check: impl FnMut(&View) -> Option<T>,
    ) -> Reply<T> {
        let mut moved = self.live.watch();
        let late = Failure::Waiting { what, limit_ms: limit.as_millis() as u64 };
        let found = self.bounded(limit, late, async {
            loop {
                moved.mark_unchanged();
                if let Some(found) = check(&self.live.read()) {
                    return Ok(found);
                }
                moved.changed().await.map_err(|_| Failure::Stopping)?;
            }
        });
        found.await?
    }
}

#[cfg(test)]
mod tests {
    use openraft::errors::QuorumNotEnough;

    use super::*;

    #[test]
    fn a_lost_quorum_is_reported_without_debug_text() {
        let error = QuorumNotEnough { cluster: "{voters:[{1:BasicNode".into(), got: [1].into() };
        let status = tonic::Status::from(read_failure(RaftError::APIError(error.into())));
        assert_eq!(status.code(), tonic::Code::Unavailable);
        assert!(!status.message().contains('{'), "{status}");
    }
}
