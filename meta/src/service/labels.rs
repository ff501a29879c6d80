//! The handler for a volume's labels.

use tidewater_proto::{
    labels::{self, COUNT_MAX, LabelError, Labels},
    rpc,
};

use super::volumes;
use crate::{
    consensus::{Consensus, Reply},
    state::{
        command::Command, labels::ChangeLabels, outcome::Rejected, precondition::Precondition,
    },
};

pub(super) fn malformed(error: &LabelError) -> Rejected {
    Rejected::invalid(error.to_string())
}

/// `apply` checks the labels too, but oversized labels must not reach the log.
pub(super) fn checked(labels: Labels) -> Result<Labels, Rejected> {
    labels::check(&labels).map_err(|error| malformed(&error))?;
    Ok(labels)
}

pub(super) async fn set_volume_labels(
    consensus: &Consensus,
    request: rpc::SetVolumeLabelsRequest,
) -> Reply<rpc::Volume> {
    let rpc::SetVolumeLabelsRequest { volume, volume_id, set, remove } = request;
    if remove.len() > COUNT_MAX {
        let message = format!("a request may remove at most {COUNT_MAX} labels");
        return Err(Rejected::invalid(message).into());
    }
    for key in &remove {
        labels::check_key(key).map_err(|error| malformed(&error))?;
        if set.contains_key(key) {
            return Err(Rejected::invalid(format!("label {key:?} is both set and removed")).into());
        }
    }
    let preconditions = [Precondition::volume(&volume, volume_id)];
    let command = Command::ChangeLabels(ChangeLabels { volume, set: checked(set)?, remove });
    volumes::change(consensus, consensus.guard(preconditions, command).await?).await
}
