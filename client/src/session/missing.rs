//! The data that a volume still lacks during a live restore. The session cannot read the source, so it asks the
//! restore's job for a chunk, and then repeats its request. See docs/internals/live-restore.md.

use std::{cell::Cell, time::Duration};

use tidewater_proto::{
    meta_client::{CallTimeouts, MetaCode},
    rpc::{self, WantChunkResult, jobs_client::JobsClient},
    snapshot::has_segment,
};
use tokio::time::{Instant, sleep};

use super::lock::Lock;
use crate::error::Kind;

/// The leader answers within a second, even if the job does not.
const CALL: CallTimeouts =
    CallTimeouts { per_try: Duration::from_secs(2), total: Duration::from_secs(3) };
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// The least time between two checks for the end of the restore.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Missing {
    /// The first and last index of each run of segments in which the source has data.
    segment_ranges: Vec<u32>,
    is_finished: Cell<bool>,
    checked: Cell<Instant>,
}

impl Missing {
    pub(super) fn new(restore: rpc::LiveRestore) -> Self {
        Self {
            segment_ranges: restore.segment_ranges,
            is_finished: Cell::new(false),
            checked: Cell::new(Instant::now()),
        }
    }

    /// Whether the source has data in the segment. In any other segment, inherited blocks read as zeroes.
    pub(super) fn has_data(&self, segment: u32) -> bool {
        has_segment(&self.segment_ranges, segment)
    }

    /// Whether the segment may lack data, even if it is not placed.
    pub(super) fn affects(&self, segment: u32) -> bool {
        !self.is_finished.get() && self.has_data(segment)
    }

    /// Asks whether the restore has finished, unless that was asked recently.
    pub(super) async fn check_finished(&self, lock: &Lock) {
        if self.checked.get().elapsed() >= CHECK_INTERVAL {
            self.checked.set(Instant::now());
            if lock.attachment().await.is_ok_and(|own| own.standalone) {
                self.is_finished.set(true);
            }
        }
    }

    /// Waits a bounded time for the job to copy a chunk. Success only means that the request is worth repeating.
    pub(super) async fn demand(&self, lock: &Lock, chunk: u64) -> Result<(), Kind> {
        let request = rpc::WantChunkRequest { session: lock.session.0, chunk };
        let call = |channel| async move { JobsClient::new(channel).want_chunk(request).await };
        let reply = async { lock.meta()?.call_service(CALL, call).await }.await;
        match reply.map(|reply| reply.result()) {
            Ok(WantChunkResult::Copied | WantChunkResult::Pending) => {}
            Ok(WantChunkResult::Finished) => self.is_finished.set(true),
            Ok(WantChunkResult::Damaged) => return Err(Kind::Corrupt),
            Err(error) if error.code == MetaCode::NotFound => return Err(Kind::Fenced),
            Ok(WantChunkResult::Busy) | Err(_) => sleep(RETRY_PAUSE).await,
        }
        Ok(())
    }
}
