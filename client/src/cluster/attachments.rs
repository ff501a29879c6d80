//! Attachments and snapshots that last no longer than the task that uses them.

use tidewater_proto::{meta_client::MetaError, rpc};

use super::{Cluster, jobs::call, snapshot::identified};

super::service_calls! {
    attachments_client::AttachmentsClient:
    /// Names the program on whose behalf an attachment is used.
    attribute_attachment(AttributeRequest) -> Empty;
    /// Deletes a snapshot as soon as it has no clones. Until then it is called `.released-ID`, and its name is free.
    release_snapshot(SnapshotRequest) -> Empty;
    /// Reports a problem of a mount, for `health` to list.
    report_mount(MountReport) -> Empty;
}

impl Cluster {
    /// Releases every [expiring](crate::Open::expiring) attachment that this cluster handle or a clone of it has opened
    /// or is opening, and waits until the meta nodes have answered or timed out. Their operations fail.
    ///
    /// Call it before the process exits, from any runtime. The release continues if the future is dropped.
    pub async fn release_expiring(&self) {
        self.releases.send_replace(());
        self.releases.closed().await;
    }

    /// Like [`create_snapshot`](Self::create_snapshot), for a snapshot that the caller opens at once and deletes
    /// afterwards. If the caller dies, the cluster deletes the snapshot after 12 seconds without a reader.
    ///
    /// # Errors
    ///
    /// As for `create_snapshot`.
    #[doc(hidden)]
    pub async fn create_temporary_snapshot(
        &self,
        request: rpc::CreateSnapshotRequest,
    ) -> Result<rpc::ListSnapshotsReply, MetaError> {
        let request = identified(request);
        let call = || {
            call!(self, attachments_client::AttachmentsClient, create_temporary_snapshot, &request)
        };
        self.until_created(&request, call).await
    }
}
