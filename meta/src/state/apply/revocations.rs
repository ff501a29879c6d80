#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies the publication of revocation lists.

use super::{Step, events::Note};
use crate::state::{
    outcome::{Applied, Outcome, Rejected},
    revocations::Publish,
    rows::EventKind,
    table::Single,
};

pub(super) fn publish(step: &mut Step<'_>, args: &Publish) -> Outcome {
    if step.state.security.revocations.hash() != args.expected_hash {
        return Err(Rejected::conflict("another publication came first; publish again"));
    }
    step.state.security.revocations.published.insert(Single, args.lists.clone());
    let detail = format!("revoked certificates: {}", args.lists.revoked);
    step.event(EventKind::RevocationsPublished, Note::by("operator", "cluster", detail));
    Ok(Applied::Done)
}
