//! Management calls of release 0.4.0 whose paths this release lacks.

use tidewater_cli::harness::{Cluster, ClusterSpec, Daemon, wait_until};
use tonic::{Code, Status, transport::Endpoint};

use crate::{raw_codec::Raw, scene::HEAL_LIMIT, telemetry::small};

/// A removed method of a service that remains, and a method of a removed service.
const REMOVED: [&str; 2] = ["/tidewater.v1.Meta/CreateVolume", "/tidewater.v1.Quotas/ListQuotas"];

fn refusal(cluster: &Cluster, node: Daemon, path: &'static str) -> Status {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(node))).unwrap();
    cluster.block_on(async {
        let channel = endpoint.timeout(HEAL_LIMIT).connect().await.unwrap();
        let mut grpc = tonic::client::Grpc::new(channel);
        grpc.ready().await.unwrap();
        let request = tonic::Request::new(Vec::new());
        grpc.unary(request, path.parse().unwrap(), Raw).await.expect_err("refused")
    })
}

/// On `Unimplemented`, the CLI of 0.4.0 would assume an empty result. A follower must redirect, because the leader of a
/// mixed cluster may have the method.
#[test]
fn the_leader_refuses_a_removed_call_with_the_remedy_and_followers_redirect_it() {
    let cluster = Cluster::start(ClusterSpec { metas: 3, ..small() }).expect("the cluster starts");
    for path in REMOVED {
        let refused = wait_until("one refusal and two redirects", HEAL_LIMIT, || {
            let answers = (0..3).map(|index| refusal(&cluster, Daemon::Meta(index), path));
            let is_redirect = |status: &Status| status.metadata().contains_key("tidewater-leader");
            let others: Vec<_> = answers.filter(|status| !is_redirect(status)).collect();
            <[Status; 1]>::try_from(others).map_err(|others| format!("{others:?}"))
        });
        let [refused] = refused.unwrap();
        assert_eq!(refused.code(), Code::FailedPrecondition, "{refused}");
        assert!(refused.message().contains("upgrade the client"), "{refused}");
    }
}
