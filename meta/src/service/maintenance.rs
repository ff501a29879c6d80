//! The `Maintenance` gRPC service: metadata backups and address changes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use openraft::{BasicNode, ChangeMembers, async_runtime::watch::WatchReceiver as _};
use tidewater_proto::rpc::{
    self,
    maintenance_server::{Maintenance, MaintenanceServer},
};
use tonic::{Request, Status};

use super::{Answer, answer, cluster::check_address};
use crate::{consensus::failure::Failure, node::Node, raft::backup, state::outcome::Rejected};

const PART_BYTES: usize = 1 << 20;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

type Parts = BoxStream<'static, Result<rpc::MetadataBackupPart, Status>>;

struct Service(Arc<Node>);

pub(super) fn register(node: &Arc<Node>, routes: &mut tonic::service::RoutesBuilder) {
    routes.add_service(MaintenanceServer::new(Service(Arc::clone(node))));
}

#[tonic::async_trait]
impl Maintenance for Service {
    type BackUpMetadataStream = Parts;

    async fn back_up_metadata(&self, _: Request<rpc::Empty>) -> Answer<Parts> {
        answer(back_up(&self.0).await)
    }

    async fn set_meta_addresses(
        &self,
        request: Request<rpc::SetMetaAddressesRequest>,
    ) -> Answer<rpc::SetMetaAddressesReply> {
        answer(set_addresses(&self.0, request.into_inner()).await)
    }
}

async fn back_up(node: &Node) -> Result<Parts, Failure> {
    node.linearized().await?;
    node.check_decides()?;
    let revision = {
        let view = node.live.read();
        view.state.cluster().ok_or(Rejected::NoCluster)?;
        view.revision()
    };
    let file = node.closing.run_until_cancelled(backup::create(&node.raft, revision.0)).await;
    let file = file.ok_or(Failure::Stopping)?.map_err(|error| Failure::Raft(error.to_string()))?;
    let (total, file) = (file.len(), Bytes::from(file));
    let part = move |start| {
        let data = file.slice(start..total.min(start + PART_BYTES));
        Ok(rpc::MetadataBackupPart { data, total_bytes: total as u64 })
    };
    Ok(futures::stream::iter((0..total).step_by(PART_BYTES)).map(part).boxed())
}

/// Makes this node use the new addresses. The leader also commits them.
async fn set_addresses(
    node: &Node,
    request: rpc::SetMetaAddressesRequest,
) -> Result<rpc::SetMetaAddressesReply, Failure> {
    let actual = node.live.read().state.cluster().ok_or(Rejected::NoCluster)?.uuid.clone();
    if request.cluster != actual {
        return Err(Failure::OtherCluster { claimed: request.cluster, actual });
    }
    let members = node.raft.metrics().borrow_watched().membership_config.clone();
    let mut moves = Vec::new();
    for rpc::MetaNode { id, address, .. } in request.nodes {
        check_address(&address)?;
        let listed = members.membership().get_node(&id).ok_or(Failure::NoMember { id })?;
        moves.push((id, &listed.addr, address));
    }
    for (id, listed, address) in &moves {
        node.peers.set_address(*id, listed, address);
    }
    let committed = node.check_leads().is_ok();
    if committed {
        let nodes = moves.into_iter().map(|(id, _, addr)| (id, BasicNode { addr }));
        let change = ChangeMembers::SetNodes(nodes.collect::<BTreeMap<_, _>>());
        node.reconfigure(CHANGE_TIMEOUT, || node.raft.change_membership(change.clone(), false))
            .await?;
        tracing::info!(%change, "meta node addresses changed");
    }
    Ok(rpc::SetMetaAddressesReply { committed })
}
