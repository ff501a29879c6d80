//! Asks a segment's primary how often its chunks have been visited.

use tidewater_proto::{
    geometry::CHUNK_BYTES,
    peer::{Action as Ask, Reply},
};

use super::{dial::Dial, inherit::Layer, router::PartDone};
use crate::error::BlockError;

impl<D: Dial> Layer<D> {
    /// Returns the visited chunks of a segment by their numbers in the volume, with their visits.
    pub(crate) async fn visits(&self, segment: u32) -> Result<Vec<(u32, u16)>, BlockError> {
        let done = self.router().run_part(segment, None, Ask::Visits).await?;
        let PartDone::Reply(Reply::Visits(counts)) = done else { return Ok(Vec::new()) };
        let segment_chunks = (self.router().segment_bytes / CHUNK_BYTES) as u32;
        // Higher numbers belong to the snapshot area.
        let live = counts.into_iter().filter(|&(chunk, _)| u32::from(chunk) < segment_chunks);
        Ok(live
            .map(|(chunk, visits)| (segment * segment_chunks + u32::from(chunk), visits))
            .collect())
    }
}
