//! Handlers for space quotas.

use std::ops::RangeInclusive;

use tidewater_proto::rpc;

use crate::{
    consensus::{Consensus, Reply},
    state::{
        command::Command,
        outcome::Rejected,
        quota::{self, Op, PERMILLE},
    },
};

const OVERCOMMIT: RangeInclusive<f64> = 0.001..=1_000.0;

pub(super) async fn set_quota(
    consensus: &Consensus,
    request: rpc::SetQuotaRequest,
) -> Reply<rpc::Empty> {
    consensus.execute(Command::Quota(parse(request).map_err(Rejected::invalid)?)).await
}

fn parse(request: rpc::SetQuotaRequest) -> Result<Op, &'static str> {
    let rpc::SetQuotaRequest { prefix, limit_bytes, overcommit } = request;
    match (prefix.is_empty(), limit_bytes, overcommit) {
        (true, Some(_), _) => Err("the cluster's quota takes an overcommit factor, not a size"),
        (false, _, Some(_)) => Err("the quota of a prefix takes a size, not an overcommit factor"),
        (true, _, Some(factor)) if !OVERCOMMIT.contains(&factor) => {
            Err("the overcommit factor must be between 0.001 and 1000")
        }
        (true, ..) => {
            let permille = overcommit.map(|factor| (factor * PERMILLE as f64).round() as u64);
            Ok(Op::Cluster { permille })
        }
        // Grants accept a trailing `*`, but a quota would take it literally and so limit no volume.
        (false, ..) if prefix.ends_with('*') => Err("a prefix is not a pattern; omit the *"),
        (false, ..) => Ok(Op::Prefix { prefix, limit_bytes }),
    }
}

pub(super) async fn list_quotas(
    consensus: &Consensus,
    _: rpc::Empty,
) -> Reply<rpc::ListQuotasReply> {
    consensus.linearized().await?;
    Ok(rpc::ListQuotasReply { quotas: quota::list(&consensus.view().state) })
}
