//! The journal writer's writes to slots. All replicas of a shard wait for the journal, so a device that has a stand-in
//! gets only a short time for them.

use std::{
    sync::{
        Arc,
        mpsc::{RecvTimeoutError, TryRecvError},
    },
    time::Duration,
};

use bytes::Bytes;

use super::{Device, DeviceError};

/// The longest wait for a batch's writes and their sync. It is well below the default of `slow-after`.
const DIRECT_WAIT: Duration = Duration::from_millis(400);

impl Device {
    /// Writes and syncs parts given by slot and offset, and returns whether they are durable. If not, they are
    /// [overdue](Self::has_overdue_writes) or were never started.
    pub(crate) fn write_direct(&self, parts: &[(u32, u64, &[Bytes])]) -> Result<bool, DeviceError> {
        if !self.is_isolated {
            let writing = self.begin_writes()?;
            return self.write(parts).and_then(|()| self.sync_writes(&writing)).map(|()| true);
        }
        if self.has_overdue_writes() {
            return Ok(false);
        }
        let _busy = self.busy.begin();
        let write = self.prepare_write(parts)?;
        self.enter(0, 0)?;
        let watched = Arc::clone(&self.condition.writes);
        let service = Arc::clone(&self.service);
        let syncs = Arc::clone(&self.syncs);
        let result = self.start(move |file| {
            let refusals = syncs.refusals();
            // The kernel reports a failed sync only once, so the device must fail even if no caller is waiting.
            let synced = write(file).and_then(|()| watched.run(|| syncs.sync(file, refusals)));
            synced.inspect_err(|error| service.write_failed(error))
        });
        let result = result.map_err(|error| self.out_of_service(error))?;
        match result.recv_timeout(DIRECT_WAIT) {
            Ok(synced) => synced.map(|()| true).map_err(|error| self.write_error(error)),
            Err(RecvTimeoutError::Disconnected) => Ok(false),
            Err(RecvTimeoutError::Timeout) => {
                self.overdue.lock().expect("lock is not poisoned").push(result);
                Ok(false)
            }
        }
    }

    /// Whether direct writes that missed their time may still reach their slots, which must not be reused until then.
    /// A device that is out of service has none, because it accepts no write before they have ended.
    pub(crate) fn has_overdue_writes(&self) -> bool {
        let mut overdue = self.overdue.lock().expect("lock is not poisoned");
        overdue.retain(|result| matches!(result.try_recv(), Err(TryRecvError::Empty)));
        !overdue.is_empty() && self.is_in_service()
    }
}
