//! Trims the published file systems. The mount option `discard` misses the files that were deleted without it, and
//! the chunks that become free piece by piece.

use std::{sync::Arc, time::Duration};

use tokio::{task::spawn_blocking, time::sleep};

use super::volumes::Volumes;

/// Trims each file system soon after it is mounted, and then once per `interval`. One trim runs at a time.
pub(super) async fn run(volumes: Arc<Volumes>, interval: Duration) {
    loop {
        sleep(interval.clamp(Duration::from_secs(1), Duration::from_mins(1))).await;
        let volumes = Arc::clone(&volumes);
        let round = move || {
            for (publication, mount) in volumes.published() {
                if let Err(error) = mount.trim_if_due(&publication.target, interval) {
                    tracing::warn!(volume = mount.volume, %error, "cannot trim a file system");
                }
            }
        };
        drop(spawn_blocking(round).await);
    }
}
