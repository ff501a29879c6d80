//! The `Warnings` gRPC service, which `tidewater health` reads.

use tidewater_proto::rpc::{self, warnings_server};

use super::{failure::Failure, unary_service};
use crate::node::Node;

unary_service! {
    warnings_server::Warnings, warnings_server::WarningsServer<Service>;
    list_warnings(Empty) -> ListWarningsReply;
}

async fn list_warnings(node: &Node, _: rpc::Empty) -> Result<rpc::ListWarningsReply, Failure> {
    node.linearized().await?;
    let mut warnings = node.current_warnings();
    warnings.extend(super::security::warnings(node));
    let level = node.live.read().state.feature_level();
    warnings.extend(node.detector().below_level(level).map(|server| rpc::Warning {
        code: "SERVER_OUTDATED".to_owned(),
        subject: server.to_string(),
        message: format!("does not support feature level {level}; upgrade or remove it"),
    }));
    Ok(rpc::ListWarningsReply { warnings })
}
