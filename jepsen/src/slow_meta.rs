//! A cluster whose meta nodes have disks with slow syncs.

use std::time::Duration;

use tidewater_launcher::{Cluster, ClusterSpec, Daemon, ScratchDir};

use crate::disk::{Access, Effect, FaultyDisk, Rule};

/// The field order is the required drop order.
pub struct SlowMeta {
    /// The running processes.
    pub cluster: Cluster,
    disks: Vec<FaultyDisk>,
    _directory: ScratchDir,
}

impl SlowMeta {
    /// Starts the cluster, with quick syncs. Needs what [`can_mount`](crate::disk::can_mount) checks.
    pub fn start(spec: ClusterSpec) -> anyhow::Result<Self> {
        let directory = ScratchDir::create(None)?;
        let metas = (0..spec.metas).map(Daemon::Meta);
        let mount = |meta| FaultyDisk::mount_below(directory.path(), meta, 1);
        let disks = metas.clone().map(mount).collect::<Result<Vec<_>, _>>()?;
        let directories = metas.zip(disks.iter().map(|disk| disk.path().to_owned())).collect();
        let cluster = Cluster::start(ClusterSpec { folders: directories, ..spec })?;
        Ok(Self { cluster, disks, _directory: directory })
    }

    /// Adds `delay` to every sync of every meta node.
    pub fn delay_syncs(&self, delay: Duration) {
        let effect = Effect::Delay(delay);
        for disk in &self.disks {
            disk.add(Rule { access: Access::Sync, class: None, effect, one_in: 1 });
        }
    }

    /// Ends the delay.
    pub fn heal(&self) {
        self.disks.iter().for_each(FaultyDisk::heal);
    }
}
