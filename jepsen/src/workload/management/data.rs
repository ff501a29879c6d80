//! Reads and writes the operators' volumes through the client library.

use std::ops::Range;

use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, Cluster, Open, Volume};
use tokio::runtime::Runtime;

use super::{
    Fault,
    model::{BLOCK, Image, volume_of},
};
use crate::workload::{IO_TIMEOUT, MIB};

pub(super) struct Data {
    cluster: Cluster,
    runtime: Runtime,
}

impl Data {
    pub(super) fn connect(endpoints: &[String]) -> anyhow::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        Ok(Self { cluster: Cluster::builder().endpoints(endpoints).build()?, runtime })
    }

    /// Runs `work` on an attachment. One that a fault keeps from closing expires.
    fn attached<T>(
        &self,
        name: &str,
        options: Open,
        work: impl AsyncFnOnce(&Volume) -> anyhow::Result<T>,
    ) -> Result<T, Fault> {
        let options = options.program("jepsen", "operator").expiring().io_timeout(IO_TIMEOUT);
        let result = self.runtime.block_on(async {
            let volume = self.cluster.volume(volume_of(name)).open(options).await?;
            let result = work(&volume).await;
            let closed = volume.close().await;
            let value = result?;
            closed?;
            anyhow::Ok(value)
        });
        result.map_err(|error| Fault::NotYet(format!("I/O on {name}: {error:#}")))
    }

    /// Reads a volume or a snapshot. Only the ranges that it reports as data are read, if `is_sparse`.
    pub(super) fn read(&self, name: &str, is_sparse: bool) -> Result<Vec<u8>, Fault> {
        let options = match name.split_once('@') {
            Some((_, snapshot)) => Open::read_only().snapshot(snapshot),
            None => Open::read_only(),
        };
        self.attached(name, options, async |volume| {
            let size = volume.info().size_bytes;
            let mut bytes = vec![0; size as usize];
            let mut start = 0;
            for run in volume.extents(0..size).await? {
                if run.data || !is_sparse {
                    let part = &mut bytes[start as usize..(start + run.len) as usize];
                    for (piece, offset) in part.chunks_mut(MIB as usize).zip(0..) {
                        volume.read_into(start + offset * MIB, piece).await?;
                    }
                }
                start += run.len;
            }
            Ok(bytes)
        })
    }

    /// Stores these blocks of `image`, by a discard if they are zeroes. A repeat fences the earlier attempt.
    pub(super) fn write(
        &self,
        name: &str,
        image: &Image,
        blocks: Range<usize>,
    ) -> Result<(), Fault> {
        let range = (blocks.start * BLOCK) as u64..(blocks.end * BLOCK) as u64;
        let bytes = image.bytes(blocks);
        self.attached(name, Open::exclusive().take_over_own(), async |volume| {
            if bytes[..8] == [0; 8] {
                volume.discard(range).await?;
            } else {
                volume.write_at(range.start, bytes).await?;
            }
            Ok(volume.flush().await?)
        })
    }
}
