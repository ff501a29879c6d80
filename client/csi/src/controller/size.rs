#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Chooses the size of a volume.

use tidewater_proto::{
    geometry::{BLOCK_BYTES, VOLUME_BYTES_MAX},
    units::ByteSize,
};
use tonic::Status;

use crate::spec::CapacityRange;

const DEFAULT_BYTES: u64 = 1 << 30;
/// mkfs.xfs refuses a smaller device.
const XFS_BYTES_MIN: u64 = 300 << 20;
/// Leaves room for the metadata of ext4 and for some files.
const EXT4_BYTES_MIN: u64 = 1 << 20;

/// The acceptable sizes, in whole blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct SizeRange {
    /// 0 if the request has no lower bound.
    pub(super) least: u64,
    most: u64,
}

impl SizeRange {
    pub(super) fn new(range: Option<CapacityRange>) -> Result<Self, Status> {
        let CapacityRange { required_bytes, limit_bytes } = range.unwrap_or_default();
        let (Ok(required), Ok(limit)) = (u64::try_from(required_bytes), u64::try_from(limit_bytes))
        else {
            return Err(Status::invalid_argument("a capacity cannot be negative"));
        };
        if required > VOLUME_BYTES_MAX {
            let required = ByteSize(required);
            let most = ByteSize(VOLUME_BYTES_MAX);
            return Err(Status::out_of_range(format!(
                "{required} exceeds the largest volume size, {most}"
            )));
        }
        let limit = if limit == 0 { VOLUME_BYTES_MAX } else { limit.min(VOLUME_BYTES_MAX) };
        let least = required.next_multiple_of(BLOCK_BYTES);
        let most = limit - limit % BLOCK_BYTES;
        if least.max(BLOCK_BYTES) > most {
            return Err(Status::out_of_range(format!(
                "no volume has {required} to {limit} bytes: a size is a multiple of {}, up to {}",
                ByteSize(BLOCK_BYTES),
                ByteSize(VOLUME_BYTES_MAX)
            )));
        }
        Ok(Self { least, most })
    }

    pub(super) fn contains(self, bytes: u64) -> bool {
        (self.least..=self.most).contains(&bytes)
    }

    pub(super) fn for_empty(self, file_system: Option<&str>) -> Result<u64, Status> {
        let bytes = if self.least == 0 { DEFAULT_BYTES.min(self.most) } else { self.least };
        let (name, least) = match file_system {
            Some("xfs") => ("XFS", XFS_BYTES_MIN),
            Some(_) => ("ext4", EXT4_BYTES_MIN),
            None => return Ok(bytes),
        };
        if least > self.most {
            let message = format!("an {name} volume needs at least {}", ByteSize(least));
            return Err(Status::out_of_range(message));
        }
        Ok(bytes.max(least))
    }

    pub(super) fn for_clone(self, source_bytes: u64) -> Result<u64, Status> {
        let bytes = if self.least == 0 { source_bytes.min(self.most) } else { self.least };
        if bytes < source_bytes {
            return Err(Status::out_of_range(format!(
                "the source has {source_bytes} bytes ({}); request at least that size",
                ByteSize(source_bytes)
            )));
        }
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn range(required_bytes: i64, limit_bytes: i64) -> Result<SizeRange, Status> {
        SizeRange::new(Some(CapacityRange { required_bytes, limit_bytes }))
    }

    #[test]
    fn the_smallest_usable_size_is_chosen() {
        let empty = |required, limit, file_system| {
            let range = range(required, limit);
            range.and_then(|range| range.for_empty(file_system)).map_err(|status| status.code())
        };
        assert_eq!(empty(0, 0, None), Ok(DEFAULT_BYTES));
        assert_eq!(empty(0, 10_000, None), Ok(8192));
        assert_eq!(empty(4097, 0, None), Ok(8192));
        assert_eq!(empty(1 << 20, 0, Some("xfs")), Ok(XFS_BYTES_MIN));
        assert_eq!(empty(1 << 20, 1 << 20, Some("xfs")), Err(Code::OutOfRange));
        assert_eq!(empty(1, 0, Some("ext4")), Ok(EXT4_BYTES_MIN));
        assert_eq!(empty(4097, 8191, None), Err(Code::OutOfRange));
        assert_eq!(empty(0, 1, None), Err(Code::OutOfRange));
        assert_eq!(empty(i64::MAX, 0, None), Err(Code::OutOfRange));
        assert_eq!(empty(-1, 0, None), Err(Code::InvalidArgument));
    }

    #[test]
    fn a_clone_is_at_least_as_large_as_its_source() {
        let clone = |required, limit| range(required, limit).unwrap().for_clone(8192).ok();
        assert_eq!(clone(0, 0), Some(8192));
        assert_eq!(clone(16_384, 0), Some(16_384));
        assert_eq!(clone(4096, 0), None);
        assert_eq!(clone(0, 4096), None);
    }
}
