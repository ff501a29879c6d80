//! Harness support for erasure coding: a cluster that fits 4+2, and waits for encoding and thawing.

use std::time::Duration;

use tidewater_client::MetaError;
use tidewater_proto::{
    erasure::{Base, Coding, CodingPolicy, Scheme},
    ids::{SegmentId, VolumeId},
    rpc,
};

use crate::{Cluster, ClusterError, ClusterSpec};

impl ClusterSpec {
    /// One meta node and seven chunkservers with 8 MiB segments: six hosts for 4+2, and a spare.
    pub fn for_erasure() -> Self {
        Self {
            metas: 1,
            chunkservers: 7,
            segment_bytes: 8 << 20,
            journal_bytes: 32 << 20,
            ..Self::for_tests()
        }
    }
}

impl Cluster {
    /// The coded space, progress and health of a volume.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn coding_status(&self, volume: &str) -> Result<rpc::CodingStatus, MetaError> {
        let request = rpc::ListCodingStatusRequest { volume: volume.to_owned() };
        let mut reply = self.block_on(self.control().list_coding_status(request))?;
        Ok(reply.volumes.pop().unwrap_or_default())
    }

    /// The bases of a volume, by segment and then oldest first.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn bases(&self, volume: u64) -> Result<Vec<(SegmentId, Base)>, MetaError> {
        let mut bases = Vec::new();
        for segment in self.segments(volume)? {
            let id = SegmentId { volume: VolumeId(volume), index: segment.index };
            let coding = segment.coding.as_ref().and_then(|coding| Coding::try_from(coding).ok());
            bases.extend(coding.unwrap_or_default().bases.into_iter().map(|base| (id, base)));
        }
        Ok(bases)
    }

    /// Waits until the coding status of a volume passes `is_done`, and returns it.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`] with the last status.
    pub fn await_coding(
        &mut self,
        volume: &str,
        what: &str,
        limit: Duration,
        is_done: impl Fn(&rpc::CodingStatus) -> bool,
    ) -> Result<rpc::CodingStatus, ClusterError> {
        self.await_condition(what, limit, |cluster| {
            let status = cluster.coding_status(volume).map_err(|e| e.to_string())?;
            if is_done(&status) { Ok(status) } else { Err(format!("{status:?}")) }
        })
    }

    /// Codes all data of a volume with `scheme`, and waits until every segment has finished.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Meta`] if the scheme is refused, or [`ClusterError::Timeout`].
    pub fn encode(
        &mut self,
        volume: &str,
        scheme: Scheme,
        limit: Duration,
    ) -> Result<rpc::CodingStatus, ClusterError> {
        let policy = Some(CodingPolicy { scheme, cold_after_ms: None }.into());
        let request = rpc::SetErasurePolicyRequest { volume: volume.to_owned(), policy };
        self.block_on(self.control().set_erasure_policy(request))?;
        let request = rpc::EncodeVolumeRequest { volume: volume.to_owned() };
        self.block_on(self.control().encode_volume(request))?;
        self.await_coding(volume, "the volume to be coded", limit, |status| {
            status.encoding_segments + status.changing_bases + status.unreported_segments == 0
        })
    }

    /// Thaws a volume, and waits until its bases are retired.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Meta`] or [`ClusterError::Timeout`].
    pub fn thaw(
        &mut self,
        volume: &str,
        limit: Duration,
    ) -> Result<rpc::CodingStatus, ClusterError> {
        let request = rpc::ThawVolumeRequest { volume: volume.to_owned() };
        self.block_on(self.control().thaw_volume(request))?;
        self.await_coding(volume, "the volume to thaw", limit, |status| {
            status.thawing_segments == 0
        })
    }
}
