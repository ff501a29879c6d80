//! Listings from a leader that cannot filter them.

use tidewater_client::{Cluster, MetaCode, rpc::ListVolumesRequest};
use tokio::task::LocalSet;

use crate::fake::Fake;

#[tokio::test]
async fn a_filter_that_the_leader_has_ignored_is_an_error() {
    LocalSet::new().run_until(check_filters()).await;
}

async fn check_filters() {
    let fake = Fake::start().await;
    let cluster = Cluster::connect([fake.meta.clone()]).await.unwrap();
    let all = ListVolumesRequest::default;
    assert_eq!(cluster.list_volumes(all()).await.unwrap().volumes.len(), 1);
    for request in [
        ListVolumesRequest { filters: vec!["env=prod".parse().unwrap()], ..all() },
        ListVolumesRequest { prefix: "prod/".into(), ..all() },
        ListVolumesRequest { page_token: "3:vol".into(), ..all() },
    ] {
        assert_eq!(cluster.list_volumes(request).await.unwrap_err().code, MetaCode::Unsupported);
    }
}
