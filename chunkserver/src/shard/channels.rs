//! Bounded channels between the control loop and the shards (INV-BOUND).
//!
//! The control loop waits when a command channel is full, but a shard never waits, so the two cannot
//! deadlock. When the report channel is full, the shard drops reports that the protocol repeats and buffers
//! the rest.

use std::collections::VecDeque;

use tokio::sync::mpsc::{self, error::TrySendError};

use super::{ShardCommand, ShardReport};

/// Capacity of each shard's command channel.
pub(crate) const COMMANDS_MAX: usize = 1_024;
/// Capacity of the report channel, which all shards share.
pub const REPORTS_MAX: usize = 1_024;

/// Sending end of a shard's command channel.
#[derive(Clone, Debug)]
pub(crate) struct Commands(mpsc::Sender<ShardCommand>);

/// The command channel is full.
#[derive(Debug)]
pub(crate) struct Full;

impl Commands {
    /// A channel for the commands of one shard.
    pub(crate) fn channel() -> (Self, mpsc::Receiver<ShardCommand>) {
        let (sender, receiver) = mpsc::channel(COMMANDS_MAX);
        (Self(sender), receiver)
    }

    /// Sends a command, waiting while the channel is full.
    pub(crate) async fn send(&self, command: ShardCommand) {
        // The shard's thread reports its own failure.
        if self.0.send(command).await.is_err() {
            tracing::debug!("shard is gone");
        }
    }

    /// Sends a command without waiting.
    pub(crate) fn try_send(&self, command: ShardCommand) -> Result<(), Full> {
        match self.0.try_send(command) {
            Err(TrySendError::Full(_)) => Err(Full),
            Ok(()) | Err(TrySendError::Closed(_)) => Ok(()),
        }
    }
}

/// Sending end of the report channel.
#[derive(Debug)]
pub(super) struct Reports {
    to_server: mpsc::Sender<ShardReport>,
    /// Unsent reports that the protocol will not repeat: at most one per deleted replica, plus a failure.
    kept: VecDeque<ShardReport>,
}

impl Reports {
    pub(super) fn new(to_server: mpsc::Sender<ShardReport>) -> Self {
        Self { to_server, kept: VecDeque::new() }
    }

    /// Sends a report. If the channel is full, drops a repeatable report and buffers any other.
    pub(super) fn send(&mut self, report: ShardReport) {
        match self.to_server.try_send(report) {
            Ok(()) => {}
            Err(TrySendError::Full(report)) => match report {
                ShardReport::Propose { .. }
                | ShardReport::Active { .. }
                | ShardReport::Snapshots(_)
                | ShardReport::Coding(_)
                | ShardReport::Verified(_) => {}
                ShardReport::Deleted { .. } | ShardReport::Failed => self.kept.push_back(report),
            },
            // The receiver closes only at shutdown.
            Err(TrySendError::Closed(_)) => tracing::debug!("report after shutdown"),
        }
    }

    /// Whether the channel is at most half full, so that a burst of reports crowds out no others.
    pub(super) fn has_room_to_spare(&self) -> bool {
        2 * self.to_server.capacity() >= self.to_server.max_capacity()
    }

    /// Sends as many buffered reports as the channel accepts.
    pub(super) fn retry(&mut self) {
        for _ in 0..self.kept.len() {
            if let Some(report) = self.kept.pop_front() {
                self.send(report);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, time::Duration};

    use tidewater_proto::{
        ids::{Epoch, ReplicaId, SegmentId, Token, VolumeId},
        record::SetChange,
    };

    use super::*;
    use crate::replica::Reason;

    const SEGMENT: SegmentId = SegmentId { volume: VolumeId(1), index: 0 };

    fn deleted(replica: u64) -> ShardReport {
        ShardReport::Deleted { segment: SEGMENT, replica: ReplicaId(replica) }
    }

    #[test]
    fn repeated_messages_are_left_out_and_others_are_kept() {
        let (to_server, mut reports) = mpsc::channel(1);
        let mut shard = Reports::new(to_server);
        shard.send(ShardReport::Active { segment: SEGMENT, epoch: Epoch(1), token: Token(1) });
        let change = SetChange::Remove { replica: ReplicaId(2) };
        let reason = Reason::Silent;
        shard.send(ShardReport::Propose { segment: SEGMENT, epoch: Epoch(1), change, reason });
        shard.send(deleted(7));
        shard.send(ShardReport::Failed);
        shard.retry();
        assert!(matches!(reports.try_recv(), Ok(ShardReport::Active { .. })));
        assert!(reports.try_recv().is_err(), "the channel holds one");
        shard.retry();
        assert!(matches!(reports.try_recv(), Ok(ShardReport::Deleted { .. })));
        shard.retry();
        assert!(matches!(reports.try_recv(), Ok(ShardReport::Failed)));
        shard.retry();
        assert!(reports.try_recv().is_err(), "nothing twice");
    }

    #[test]
    fn a_full_channel_blocks_or_refuses_the_control_thread() {
        let (commands, mut receiver) = Commands::channel();
        for _ in 0..COMMANDS_MAX {
            commands.try_send(ShardCommand::Gone(SEGMENT)).expect("below the bound");
        }
        commands.try_send(ShardCommand::Gone(SEGMENT)).expect_err("at the bound");
        let waits = futures::FutureExt::now_or_never(commands.send(ShardCommand::Gone(SEGMENT)));
        assert!(waits.is_none());
        receiver.try_recv().expect("one");
        let went = futures::FutureExt::now_or_never(commands.send(ShardCommand::Gone(SEGMENT)));
        assert!(went.is_some());
    }

    /// Both channels have capacity 1 and each command causes three reports, so a blocking shard could
    /// deadlock.
    #[test]
    fn two_threads_that_fill_each_others_queues_do_not_deadlock() {
        const COMMANDS: u64 = 2_000;
        let (to_shard, mut commands) = mpsc::channel(1);
        let (to_server, mut reports) = mpsc::channel(1);
        let to_shard = Commands(to_shard);
        let shard = std::thread::spawn(move || {
            let mut reports = Reports::new(to_server);
            while let Some(command) = commands.blocking_recv() {
                let ShardCommand::Retired(segment, replica) = command else { unreachable!() };
                let epoch = Epoch(1);
                let token = Token(1);
                reports.send(ShardReport::Active { segment, epoch, token });
                reports.send(ShardReport::Deleted { segment, replica });
                reports.send(ShardReport::Active { segment, epoch, token });
                reports.retry();
            }
            while !reports.kept.is_empty() {
                reports.retry();
                std::thread::yield_now();
            }
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
        let send = async move {
            for replica in 1..=COMMANDS {
                to_shard.send(ShardCommand::Retired(SEGMENT, ReplicaId(replica))).await;
            }
        };
        let carry = async {
            let mut gone = BTreeSet::new();
            while let Some(report) = reports.recv().await {
                if let ShardReport::Deleted { replica, .. } = report {
                    assert!(gone.insert(replica.0), "{replica} was reported twice");
                }
            }
            gone
        };
        let both = async { tokio::join!(send, carry).1 };
        let limited = async { tokio::time::timeout(Duration::from_secs(30), both).await };
        let gone = runtime.expect("a runtime").block_on(limited).expect("no deadlock");
        assert_eq!(gone.len() as u64, COMMANDS, "every deletion was reported");
        shard.join().expect("it ended");
    }
}
