//! The `MetaProbes` gRPC service.

use tidewater_proto::{
    meta_client::forwarding::padded,
    rpc::{self, meta_probes_server},
    tls::Role,
};

use super::unary_service;
use crate::consensus::{Consensus, Reply, caller::caller};

unary_service! {
    meta_probes_server::MetaProbes, meta_probes_server::MetaProbesServer<Service>;
    probe_meta(consensus; MetaProbe) -> MetaProbe;
}

#[expect(clippy::unused_async, reason = "the table awaits every handler")]
async fn probe_meta(consensus: &Consensus, request: rpc::MetaProbe) -> Reply<rpc::MetaProbe> {
    // Reports can move the leadership, so a client's are ignored.
    let is_server = caller().is_none_or(|caller| caller.role == Role::Server);
    let Some(report) = request.links.filter(|_| is_server) else { return Ok(padded(None)) };
    consensus.take_link_report(report);
    Ok(padded(Some(consensus.link_report())))
}
