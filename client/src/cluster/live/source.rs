//! The interface between a live restore and the data that it copies.

use std::ops::Range;

use bytes::Bytes;
use tidewater_proto::rpc;

/// The contents of a volume that is being restored. They must never change. Chunks have 1 MiB, and are numbered from
/// the start of the volume.
#[allow(
    async_fn_in_trait,
    reason = "a job runs in its caller's task, so no future needs to be Send"
)]
pub trait Source {
    /// Identifies the source, and outlines where it has data.
    fn describe(&self) -> rpc::LiveSource;

    /// The chunks within `chunks` that may hold data. The range may extend beyond the end of the source.
    async fn data_chunks(&self, chunks: Range<u64>) -> Result<Vec<u64>, SourceError>;

    /// The bytes that the volume must store, or `None` for zeroes, as beyond the end of the source. The last chunk may
    /// be short.
    async fn read_chunk(&self, chunk: u64) -> Result<Option<Bytes>, SourceError>;

    /// The chunks to copy before all others. The list is only advice, and may name any chunk.
    async fn order(&self) -> Vec<u64> {
        Vec::new()
    }
}

/// Why a [`Source`] could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The data is missing or corrupt. Reads of the chunk fail, and the job copies the other chunks.
    #[error("{0}")]
    Damaged(String),
    /// The job tries again, without a limit.
    #[error("{0}")]
    Unavailable(String),
    /// The source no longer has the contents that it had. The job stops.
    #[error("{0}")]
    Changed(String),
}
