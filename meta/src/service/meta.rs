//! The `Meta` gRPC service. Its handlers are grouped into modules by resource.

use std::sync::Arc;

use tidewater_proto::rpc::{self, meta_server};
use tonic::Request;

use super::{
    Answer, answer, attachments, cluster, replica_sets, segments, servers, unary_service, volumes,
    watch,
};

unary_service! {
    meta_server::Meta, meta_server::MetaServer<Service>;
    list_segments(consensus; ListSegmentsRequest) -> ListSegmentsReply in segments;
    init_cluster(consensus; InitClusterRequest) -> InitClusterReply in cluster;
    add_meta_node(consensus; AddMetaNodeRequest) -> Empty in cluster;
    remove_meta_node(consensus; RemoveMetaNodeRequest) -> Empty in cluster;
    transfer_leader(consensus; TransferLeaderRequest) -> Empty in cluster;
    register_server(consensus, fleet; RegisterServerRequest) -> RegisterServerReply in servers;
    heartbeat(config, consensus, fleet, telemetry, predictor, shares; HeartbeatRequest) -> HeartbeatReply in servers;
    list_servers(consensus, fleet; Empty) -> ListServersReply in servers;
    set_server(consensus, jobs; SetServerRequest) -> Empty in servers;
    remove_server(consensus, fleet; RemoveServerRequest) -> Empty in servers;
    change_set(consensus, fleet; ChangeSetRequest) -> ChangeSetReply in replica_sets;
    report_active(consensus; ReportActiveRequest) -> Empty in segments;
    report_deleted(consensus; ReportDeletedRequest) -> Empty in segments;
    report_copies(consensus; ReportCopiesRequest) -> Empty in servers;
    finish_restore(consensus; FinishRestoreRequest) -> Empty in cluster;
    get_attachment(consensus, clients; AttachmentRequest) -> Attachment in attachments;
    find_segment(consensus, absence; SegmentRequest) -> FindSegmentReply in segments;
    list_volumes(consensus, clients, telemetry; ListVolumesRequest) -> ListVolumesReply in volumes;
    get_volume(consensus, clients, telemetry; GetVolumeRequest) -> Volume in volumes;
    rename_volume(consensus; RenameVolumeRequest) -> Volume in volumes;
    delete_volume(consensus, config; DeleteVolumeRequest) -> Volume in volumes;
    restore_volume(consensus; RestoreVolumeRequest) -> Volume in volumes;
    purge_volume(consensus; PurgeVolumeRequest) -> Empty in volumes;
    register_program(consensus; RegisterProgramRequest) -> Program in volumes;
    list_programs(consensus; Empty) -> ListProgramsReply in volumes;
    remove_program(consensus; RemoveProgramRequest) -> Empty in volumes;
    attach(consensus, config, clients; AttachRequest) -> AttachReply in attachments;
    detach(consensus; DetachRequest) -> Empty in attachments;
    ensure_segment(consensus, config, fleet, absence; SegmentRequest) -> Segment in segments;
    move_primary(consensus, fleet; MovePrimaryRequest) -> Segment in segments;
    list_events(consensus; ListEventsRequest) -> ListEventsReply in cluster;
    {
        type WatchStream = watch::Stream;

        async fn status(&self, _: Request<rpc::StatusRequest>) -> Answer<rpc::StatusReply> {
            let mut status = cluster::status(&self.0.consensus);
            status.health.get_or_insert_default().is_witness = self.0.config.witness;
            crate::leader::host_names::report(&self.0.config, status.health.get_or_insert_default());
            answer(Ok(status))
        }

        async fn watch(&self, request: Request<rpc::WatchRequest>) -> Answer<watch::Stream> {
            answer(watch::watch(Arc::clone(&self.0.consensus), request.get_ref()))
        }
    }
}
