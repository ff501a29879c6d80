#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Withdraws orders to encode and to thaw. Each chunk stays in the form that it has reached.

use tidewater_proto::{
    erasure::{BaseState, Coding, Order},
    ids::VolumeId,
};

use super::{release_holds, update};
use crate::state::{
    apply::{Step, job},
    outcome::{Applied, Outcome, Rejected},
};

fn is_encoding(coding: &Coding) -> bool {
    matches!(coding.order, Some(Order::Encode { .. }))
}

fn is_thawing(coding: &Coding) -> bool {
    coding.order == Some(Order::Thaw) && !coding.bases.is_empty()
}

fn record_cancellation(
    step: &mut Step<'_>,
    volume: VolumeId,
    kind: &str,
    is_ordered: fn(&Coding) -> bool,
) -> Result<(), Rejected> {
    if !step.state.segments_of(volume, 0).any(|record| is_ordered(&record.coding)) {
        return Err(Rejected::not_found(format!("the {kind} has ended")));
    }
    step.state.jobs.cancelled.insert(volume, step.revision.0);
    job::note(step, "operator", volume, format!("{kind} cancelled"));
    Ok(())
}

pub(in crate::state::apply) fn encode(step: &mut Step<'_>, volume: VolumeId) -> Outcome {
    record_cancellation(step, volume, "encode", is_encoding)?;
    update(step, volume, |coding| {
        if is_encoding(coding) {
            coding.order = None;
            for base in coding.bases.iter_mut().filter(|base| base.state == BaseState::Building) {
                base.state = BaseState::Draining;
            }
        }
    });
    Ok(Applied::Done)
}

/// Makes the built bases ready again. A report that one of them is unreferenced stays true, because a primary that
/// has seen a base draining never adds references to it (rule 9 in docs/internals/erasure.md).
pub(in crate::state::apply) fn thaw(step: &mut Step<'_>, volume: VolumeId) -> Outcome {
    let weaker =
        step.state.segments_of(volume, 0).filter(|r| is_thawing(&r.coding)).find_map(|r| {
            let mut built = r.coding.bases.iter().filter(|base| base.is_built());
            built
                .find(|base| base.scheme.parity + 1 < r.replicas)
                .map(|base| (base.scheme, r.replicas))
        });
    if let Some((scheme, replicas)) = weaker {
        return Err(Rejected::conflict(format!(
            "the thaw cannot be cancelled, because {scheme} survives fewer losses than the volume's \
             {replicas} replicas; reduce them with `tidewater volume set --replicas` first"
        )));
    }
    record_cancellation(step, volume, "thaw", is_thawing)?;
    release_holds(step, volume);
    update(step, volume, |coding| {
        if coding.order.take_if(|order| *order == Order::Thaw).is_some() {
            for base in coding.bases.iter_mut().filter(|base| base.is_built()) {
                base.state = BaseState::Ready;
            }
        }
    });
    Ok(Applied::Done)
}
