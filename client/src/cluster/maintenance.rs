//! Calls for metadata backups and address changes.

use tidewater_proto::{meta_client::MetaError, rpc};
use tonic::{Response, Status};

super::service_calls! {
    maintenance_client::MaintenanceClient:
    /// Informs the node that answers where meta nodes have moved. Call it on each node until the leader commits.
    set_meta_addresses(SetMetaAddressesRequest) -> SetMetaAddressesReply;
}

#[doc(hidden)]
impl super::Cluster {
    /// Returns the contents of a backup file that includes every metadata change committed before the call.
    ///
    /// # Errors
    ///
    /// Fails if the leader does not send the entire backup in time.
    pub async fn back_up_metadata(&self) -> Result<Vec<u8>, MetaError> {
        let fetch = |channel| async move {
            let mut client = rpc::maintenance_client::MaintenanceClient::new(channel);
            let mut parts = client.back_up_metadata(rpc::Empty {}).await?.into_inner();
            let mut file = Vec::new();
            while let Some(part) = parts.message().await? {
                file.extend_from_slice(&part.data);
                if file.len() as u64 == part.total_bytes {
                    return Ok(Response::new(file));
                }
            }
            Err(Status::unavailable("the backup ended early"))
        };
        self.meta.call_service(self.timeouts, fetch).await
    }
}
