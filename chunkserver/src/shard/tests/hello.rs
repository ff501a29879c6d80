//! Handshake validation.

use tidewater_proto::rpc::{self, hello::Who};

use super::net::{CLUSTER, Net};
use crate::shard::local::CLIENT_TOO_OLD;

fn client() -> rpc::Hello {
    let who = Some(Who::Client(rpc::HelloClient { block_maps: true, ..Default::default() }));
    rpc::Hello { version: 1, cluster: CLUSTER.to_owned(), who, ..rpc::Hello::default() }
}

fn server(to: u64) -> rpc::Hello {
    let who = Some(Who::Server(rpc::HelloServer { server: 2, to, ..rpc::HelloServer::default() }));
    rpc::Hello { who, ..client() }
}

#[test]
fn an_incompatible_or_misaddressed_hello_is_refused() {
    let mut net = Net::new(&[64 << 20], 0);
    let mut refusal = |hello: rpc::Hello| net.shard(1).local.refusal(&hello);
    for wanted in [client(), server(0), server(1), rpc::Hello { features: 1 << 32, ..client() }] {
        assert_eq!(refusal(wanted.clone()), None, "{wanted:?}");
    }
    let old_client = Who::Client(rpc::HelloClient::default());
    for (unwanted, why) in [
        (rpc::Hello { features: 1 << 31, ..client() }, "features of another version"),
        (rpc::Hello { cluster: "other".to_owned(), ..client() }, "another cluster"),
        (rpc::Hello { version: 0, ..client() }, "malformed hello"),
        (rpc::Hello { who: None, ..client() }, "malformed hello"),
        (rpc::Hello { who: Some(old_client), ..client() }, CLIENT_TOO_OLD),
        (server(3), "another server"),
    ] {
        assert_eq!(refusal(unwanted), Some(why));
    }
}
