//! The `Maintenance` gRPC service: metadata backups, address changes and forced recovery.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use openraft::{BasicNode, ChangeMembers};
use tidewater_proto::rpc::{
    self,
    maintenance_server::{Maintenance, MaintenanceServer},
};
use tonic::{Request, Status};

use super::{Answer, answer, cluster::check_address, force, unary_service};
use crate::{
    consensus::{Consensus, Failure, Reply},
    raft::backup,
    state::outcome::Rejected,
};

const PART_BYTES: usize = 1 << 20;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

type Parts = BoxStream<'static, Result<rpc::MetadataBackupPart, Status>>;

unary_service! {
    Maintenance, MaintenanceServer<Service>;
    set_meta_addresses(consensus; SetMetaAddressesRequest) -> SetMetaAddressesReply;
    plan_force(consensus, fleet; PlanForceRequest) -> PlanForceReply in force;
    force_segments(consensus, fleet; ForceSegmentsRequest) -> ForceSegmentsReply in force;
    {
        type BackUpMetadataStream = Parts;

        async fn back_up_metadata(&self, _: Request<rpc::Empty>) -> Answer<Parts> {
            answer(back_up(&self.0.consensus).await)
        }
    }
}

async fn back_up(consensus: &Consensus) -> Reply<Parts> {
    consensus.authoritative().await?;
    let revision = {
        let view = consensus.view();
        view.state.cluster().ok_or(Rejected::NoCluster)?;
        view.revision()
    };
    let file =
        consensus.closing.run_until_cancelled(backup::create(&consensus.raft, revision.0)).await;
    let file = file.ok_or(Failure::Stopping)?.map_err(|error| Failure::Raft(error.to_string()))?;
    let total = file.len();
    let file = Bytes::from(file);
    let part = move |start| {
        let data = file.slice(start..total.min(start + PART_BYTES));
        Ok(rpc::MetadataBackupPart { data, total_bytes: total as u64 })
    };
    Ok(futures::stream::iter((0..total).step_by(PART_BYTES)).map(part).boxed())
}

/// Makes this node use the new addresses. The leader also commits them.
async fn set_meta_addresses(
    consensus: &Consensus,
    request: rpc::SetMetaAddressesRequest,
) -> Reply<rpc::SetMetaAddressesReply> {
    let actual = consensus.view().state.cluster().ok_or(Rejected::NoCluster)?.uuid.clone();
    if request.cluster != actual {
        return Err(Failure::OtherCluster { claimed: request.cluster, actual });
    }
    let members = consensus.members();
    let mut moves = Vec::new();
    for rpc::MetaNode { id, address, .. } in request.nodes {
        check_address(&address)?;
        let listed = members.membership().get_node(&id).ok_or(Failure::NoMember { id })?;
        moves.push((id, &listed.addr, address));
    }
    for (id, listed, address) in &moves {
        consensus.peers.set_address(*id, listed, address);
    }
    let committed = consensus.check_leads().is_ok();
    if committed {
        let nodes = moves.into_iter().map(|(id, _, addr)| (id, BasicNode { addr }));
        let change = ChangeMembers::SetNodes(nodes.collect::<BTreeMap<_, _>>());
        consensus.change_members(CHANGE_TIMEOUT, change.clone()).await?;
        tracing::info!(%change, "meta node addresses changed");
    }
    Ok(rpc::SetMetaAddressesReply { committed })
}
