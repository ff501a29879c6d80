//! Reads that recover as much of a slot as the device can still return.

use std::time::Duration;

use tidewater_proto::geometry::BLOCK_BYTES;

use crate::store::device::{Device, DeviceError};

const BLOCK: usize = BLOCK_BYTES as usize;

/// Read attempts before a block counts as corrupt. The old slot is freed afterwards, so giving up on a
/// transient error would lose the data.
const READ_TRIES: u32 = 10;
const READ_PAUSE: Duration = Duration::from_millis(20);

/// Reads from a slot, falling back to single blocks on error. Unreadable blocks are zeroed and so fail their
/// checksums. Fails with `Unreadable` if the entire device is, because its blocks may be intact.
pub(in crate::store) fn read_best_effort(
    device: &Device,
    slot: u32,
    from: u64,
    data: &mut [u8],
) -> Result<(), DeviceError> {
    match device.read(slot, from, data) {
        Err(DeviceError::Unreadable { .. }) => {}
        other => return other,
    }
    // After a block exhausts its retries, the following ones get one attempt each: a long range may be bad.
    let mut tries = 1;
    for (block, at) in data.chunks_exact_mut(BLOCK).zip((from..).step_by(BLOCK)) {
        loop {
            match device.read(slot, at, block) {
                Ok(()) => {
                    tries = 1;
                    break;
                }
                Err(DeviceError::Unreadable { .. }) if tries < READ_TRIES => {
                    tries += 1;
                    device.time.sleep(READ_PAUSE);
                }
                Err(error @ DeviceError::Unreadable { .. }) => {
                    // If the device is gone, the sync takes it out of service.
                    match device.sync() {
                        Ok(()) | Err(DeviceError::Full { .. }) => {}
                        failed => return failed,
                    }
                    if !device.is_readable() {
                        return Err(error);
                    }
                    // An outage of the device may have ended just before that test.
                    if device.read(slot, at, block).is_err() {
                        block.fill(0);
                    }
                    break;
                }
                Err(error) => return Err(error),
            }
        }
    }
    Ok(())
}
