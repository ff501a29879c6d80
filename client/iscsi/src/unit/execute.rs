//! Runs the disk's operations on an export. Every change is durable before it completes, so a failover loses no
//! acknowledged write.

use bytes::Bytes;
use futures::future::join_all;
use tidewater_client::{BlockError, Kind, LocalBlockDevice, RetryHint, gateway::Export};
use tidewater_proto::geometry::CHUNK_BYTES;

use crate::scsi::{Extent, Operation, Response, Sense, lba_status};

const FUA: bool = true;

/// A change joins the queue of the export's range lock when the future is first polled.
pub(super) async fn run<D: LocalBlockDevice>(
    export: &Export<D>,
    operation: Operation,
) -> Result<Response, BlockError> {
    let difference = match operation {
        Operation::Read(Extent { offset, len }) => return Ok(Ok(export.read(offset, len).await?)),
        Operation::LbaStatus { extent: Extent { offset, len }, limit } => {
            return Ok(Ok(lba_status(offset, &export.extents(offset, len).await?, limit)));
        }
        Operation::Write { offset, data } => {
            export.write(offset, data, FUA).await.map(|()| None)?
        }
        Operation::Repeat { extent, block } => {
            Box::pin(export.repeat(extent.offset, extent.len, &block, FUA)).await.map(|()| None)?
        }
        Operation::Unmap(extents) => {
            // One failure must not drop the other parts, which would still take effect.
            let parts =
                join_all(extents.iter().map(|extent| export.zero(extent.offset, extent.len, FUA)))
                    .await;
            parts.into_iter().try_for_each(|part| part).map(|()| None)?
        }
        Operation::CompareAndWrite { offset, expected, data } => {
            Box::pin(export.compare_and_write(offset, &expected, data, FUA)).await?
        }
        Operation::Verify { extent, expected } => verify(export, extent, expected).await?,
    };
    Ok(difference.map_or(Ok(Bytes::new()), |offset| Err(Sense::miscompare(offset).into())))
}

/// Returns the index of the first byte that differs. Reading alone verifies the stored checksums.
async fn verify<D: LocalBlockDevice>(
    export: &Export<D>,
    extent: Extent,
    expected: Option<Bytes>,
) -> Result<Option<usize>, BlockError> {
    for start in (0..extent.len as usize).step_by(CHUNK_BYTES as usize) {
        let stored = export
            .read(extent.offset + start as u64, CHUNK_BYTES.min(extent.len - start as u64))
            .await?;
        let expected = expected.as_ref().map_or(&[][..], |expected| &expected[start..]);
        if !expected.starts_with(&stored)
            && let Some(index) =
                stored.iter().zip(expected).position(|(stored, expected)| stored != expected)
        {
            return Ok(Some(start + index));
        }
    }
    Ok(None)
}

/// Returns `None` if this instance has lost the volume. Initiators must then reconnect, and see no error.
pub(super) fn sense_of(error: &BlockError) -> Option<Sense> {
    Some(match error.kind {
        Kind::Fenced | Kind::Closed | Kind::NoVolume => return None,
        Kind::NoSpace => Sense::SPACE_ALLOCATION_FAILED,
        Kind::ReadOnly => Sense::WRITE_PROTECTED,
        Kind::Corrupt => Sense::UNRECOVERED_READ,
        _ if error.retry() == RetryHint::Never => Sense::INTERNAL_FAILURE,
        _ => Sense::TRY_AGAIN,
    })
}
