//! The `Security` gRPC service.

use tidewater_proto::{
    grants::Right,
    rpc::{self, security_server},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{access, unary_service};
use crate::consensus::{Consensus, Reply};

unary_service! {
    security_server::Security, security_server::SecurityServer<Service>;
    get_volume_names(consensus; VolumeNamesRequest) -> VolumeNames;
}

async fn get_volume_names(
    consensus: &Consensus,
    request: rpc::VolumeNamesRequest,
) -> Reply<rpc::VolumeNames> {
    consensus.linearized().await?;
    let program = access::program();
    let state = &consensus.view().state;
    let is_visible = |id| {
        program
            .as_ref()
            .is_none_or(|program| access::check_grants(state, program, id, Right::Read).is_ok())
    };
    let volumes = || state.index.names.iter().filter(|(_, id)| is_visible(**id));
    let parent = |id| state.snapshots.clones.get(&id).map(|row| row.parent.volume.0);
    let hash = volumes().fold(1, |hash: u64, (name, &id)| {
        let seed = id.0 ^ parent(id).unwrap_or(0).rotate_left(32);
        hash.wrapping_add(xxh3_64_with_seed(name.as_bytes(), seed))
    });
    let mut reply = rpc::VolumeNames { hash, ..rpc::VolumeNames::default() };
    if hash != request.hash {
        reply.names.extend(volumes().map(|(name, id)| (id.0, name.clone())));
        reply.parents.extend(volumes().filter_map(|(_, &id)| Some((id.0, parent(id)?))));
    }
    Ok(reply)
}
