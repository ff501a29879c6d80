//! Delays the creation or conversion of a data directory until the cluster has reached the oldest supported feature level.
//!
//! Below that level, older chunkservers may still run. They could not decode this server's frames, and the operator
//! could not return to the older binary with a converted directory. A directory of the current format proves that its
//! cluster has reached the level, so the shards never check it.

use std::time::Duration;

use tidewater_proto::feature_level::OLDEST;
use tokio::time::sleep;

use super::{ServerError, environment::Control};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns once the metadata cluster reports the level [`OLDEST`] or a later one. `own` is the cluster to which the
/// directory belongs, unless the server is new.
///
/// This polls `Status`, because heartbeats need a registration, and a server registers only when it can serve.
pub(super) async fn await_oldest(
    control: &dyn Control,
    own: Option<&str>,
) -> Result<(), ServerError> {
    let mut logged = String::new();
    loop {
        let obstacle = match control.status().await {
            Err(error) if error.is_transient() => error.to_string(),
            Err(error) => return Err(ServerError::Register(error)),
            Ok(status) if status.cluster.is_empty() => "the cluster is not initialised".to_owned(),
            Ok(status) => {
                if let Some(own) = own.filter(|&own| own != status.cluster) {
                    let own = own.to_owned();
                    return Err(ServerError::OtherCluster { own, found: status.cluster });
                }
                if status.feature_level >= OLDEST {
                    return Ok(());
                }
                format!(
                    "the cluster is at level {}; a leader of this release raises the level once no process \
                     older than 0.4.0 runs",
                    status.feature_level
                )
            }
        };
        if obstacle != logged {
            tracing::info!(
                "waiting for the metadata cluster to reach feature level {OLDEST} before opening the data \
                 directory: {obstacle}"
            );
            logged = obstacle;
        }
        sleep(POLL_INTERVAL).await;
    }
}
