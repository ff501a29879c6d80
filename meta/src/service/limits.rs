//! The handler for a volume's limits and weight.

use tidewater_proto::rpc;

use super::volumes;
use crate::{
    consensus::{Consensus, Reply},
    state::{
        command::Command,
        limits::{Change, Op, Setting},
        outcome::Rejected,
    },
};

pub(super) async fn set_volume_limits(
    consensus: &Consensus,
    request: rpc::SetVolumeLimitsRequest,
) -> Reply<rpc::Volume> {
    let op = Op::Set { volume: request.volume, changes: checked(&request.changes)? };
    volumes::change(consensus, Command::Limits(op)).await
}

pub(super) fn checked(changes: &[rpc::LimitChange]) -> Result<Vec<Change>, Rejected> {
    if changes.len() > Setting::ALL.len() {
        return Err(Rejected::invalid("a request may change each limit only once"));
    }
    let check = |&rpc::LimitChange { setting, value }: &rpc::LimitChange| {
        let setting = Setting::try_from(setting)
            .map_err(|_| Rejected::invalid(format!("unknown limit setting {setting}")))?;
        if let Some(Err(error)) = value.map(|value| setting.check(value)) {
            return Err(Rejected::invalid(error.to_string()));
        }
        Ok((setting, value))
    };
    changes.iter().map(check).collect()
}
