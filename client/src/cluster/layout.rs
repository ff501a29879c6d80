//! Calls about the cluster's default number of replicas.

use tidewater_proto::{meta_client::MetaError, rpc};

use super::Cluster;

super::service_calls! {
    volumes_client::VolumesClient:
    /// Sets the number of replicas for new volumes that name none.
    set_default_replicas(DefaultReplicas) -> Empty;
}

#[doc(hidden)]
impl Cluster {
    /// The number of replicas for new volumes that name none. Any meta node answers, so a change may take a moment to
    /// appear.
    ///
    /// # Errors
    ///
    /// Fails if no meta node answers.
    pub async fn default_replicas(&self) -> Result<u32, MetaError> {
        Ok(self.status(rpc::StatusRequest {}).await?.default_replicas)
    }
}
