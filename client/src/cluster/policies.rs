//! Protection policies.

use tidewater_proto::{meta_client::MetaError, rpc};

use super::Cluster;

super::service_calls! {
    backups_client::BackupsClient:
    /// Creates or changes a policy, or reports what that would do.
    set_policy(SetPolicyRequest) -> SetPolicyReply;
    /// Removes a policy, and keeps its snapshots and backups.
    delete_policy(DeletePolicyRequest) -> Empty;
    /// Lists all policies, or those that cover a volume.
    list_policies(ListPoliciesRequest) -> ListPoliciesReply;
    /// Returns a value that changes whenever a policy or a list of its volumes may have changed.
    get_policy_version(Empty) -> PolicyVersion;
    /// Returns one page of the volumes that a policy covers.
    list_policy_volumes(ListPolicyVolumesRequest) -> ListPolicyVolumesReply;
    /// Puts a volume under a policy whatever its name is, or removes that assignment.
    assign_policy(AssignPolicyRequest) -> Empty;
    /// Records the backup of a policy's snapshot.
    record_policy_backup(RecordPolicyBackupRequest) -> Empty;
}

#[doc(hidden)]
impl Cluster {
    /// Lists all volumes that `policy` covers. It covers none once another policy has taken its name.
    pub async fn policy_volumes(
        &self,
        policy: &rpc::ProtectionPolicy,
    ) -> Result<Vec<rpc::PolicyVolume>, MetaError> {
        let mut volumes = Vec::<rpc::PolicyVolume>::new();
        loop {
            let after = volumes.last().map(|volume| volume.name.clone()).unwrap_or_default();
            let request = rpc::ListPolicyVolumesRequest { policy: policy.name.clone(), after };
            let page = self.list_policy_volumes(request).await?;
            if page.policy_id != policy.id {
                return Ok(Vec::new());
            }
            volumes.extend(page.volumes);
            if !page.more {
                return Ok(volumes);
            }
        }
    }
}
