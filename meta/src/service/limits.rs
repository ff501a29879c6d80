//! The `Limits` gRPC service.

use tidewater_proto::rpc::{self, limits_server};

use super::{unary_service, volumes};
use crate::{
    consensus::{Consensus, Reply},
    state::{
        command::Command,
        limits::{Change, Op, Setting},
        outcome::Rejected,
    },
};

unary_service! {
    limits_server::Limits, limits_server::LimitsServer<Service>;
    set_volume_limits(consensus; SetVolumeLimitsRequest) -> Volume;
    create_limited_volume(consensus; CreateLimitedVolumeRequest) -> Volume;
}

async fn set_volume_limits(
    consensus: &Consensus,
    request: rpc::SetVolumeLimitsRequest,
) -> Reply<rpc::Volume> {
    let op = Op::Set { volume: request.volume, changes: checked(&request.changes)? };
    volumes::change(consensus, Command::Limits(op)).await
}

async fn create_limited_volume(
    consensus: &Consensus,
    request: rpc::CreateLimitedVolumeRequest,
) -> Reply<rpc::Volume> {
    let volume = volumes::parse(consensus, request.volume.unwrap_or_default()).await?;
    let op = Op::Create { volume, changes: checked(&request.changes)? };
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
