//! A backup as a read-only block device.

use std::sync::{Arc, Mutex, PoisonError};

use tidewater_backup::{Error, Reader};
use tidewater_client::{BlockDevice, BlockError, DeviceInfo, Io, IoDone, Kind, Outcome, Run};

#[derive(Clone)]
pub(crate) struct BackupDevice {
    reader: Arc<Reader>,
    /// The cause of the latest failed read, which the kernel reduces to EIO.
    failure: Arc<Mutex<Option<Error>>>,
}

impl BackupDevice {
    pub(super) fn new(reader: &Arc<Reader>) -> Self {
        Self { reader: Arc::clone(reader), failure: Arc::default() }
    }

    pub(super) fn take_failure(&self) -> Option<Error> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    async fn read(&self, offset: u64, len: u32) -> Result<IoDone, BlockError> {
        self.reader.read(offset, len).await.map(IoDone::Data).map_err(|error| {
            let mut latest = self.failure.lock().unwrap_or_else(PoisonError::into_inner);
            // The kernel repeats a failed read for each page.
            if latest.as_ref().is_none_or(|latest| latest.message != error.message) {
                tracing::warn!(backup = self.reader.backup().id, %error, "cannot read the backup");
            }
            *latest = Some(error);
            let kind = Kind::File(std::io::ErrorKind::Other);
            BlockError { kind, outcome: Outcome::NotApplied, offset, len: len.into(), tries: 1 }
        })
    }
}

impl BlockDevice for BackupDevice {
    fn info(&self) -> DeviceInfo {
        let size_bytes = self.reader.backup().manifest.size_bytes;
        DeviceInfo { size_bytes, read_only: true, fast_zero: false }
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        let this = self.clone();
        async move {
            io.check(this.info())?;
            match io {
                Io::Read { offset, len } => this.read(offset, len).await,
                Io::Extents { len, .. } => Ok(IoDone::Extents(vec![Run { len, data: true }])),
                // Request validation has already rejected writes, so the remaining requests are no-ops.
                _ => Ok(IoDone::Done),
            }
        }
    }
}
