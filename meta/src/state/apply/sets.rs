#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! How a segment's record changes: a pure function of the record.
//!
//! | change | members | learners | former | retired | epoch |
//! | --- | --- | --- | --- | --- | --- |
//! | remove a member | - | | + | | +1 |
//! | remove a learner that was a member | | - | + | | +1 |
//! | remove a learner never complete | | - | | + | +1 |
//! | lost | - | | | + | +1 |
//! | damaged | as lost | | + | | +1 |
//! | lost or damaged, the only member | | none | + learners that were members | + the others | +1 |
//! | promote | + | - | | | +1 |
//! | withdraw, handover | | | | | +1 |
//! | replace | - primary | | + primary | | +1 |
//! | recover | one member | | + the other members, as absent replicas | | +1 |
//! | return | one or two returnable replicas | none | + the survivor and its learners, discarded | + learners never complete | +1 |
//! | force | one replica | none | all others, until it is active | + learners never complete | +1 |

use tidewater_proto::{
    ids::{ReplicaId, ServerId},
    record::{FORCED, Member, SALVAGED, SegmentRecord, SetChange},
    recovery::Recovery,
};

use crate::state::{outcome::Rejected, rows::EventKind};

/// The floor (minimum member count) of a replica set with replication factor `replicas`.
pub(crate) fn floor(replicas: u8) -> u8 {
    if replicas >= 3 { 2 } else { 1 }
}

/// The event that records `change`.
pub(super) fn kind(change: SetChange) -> EventKind {
    match change {
        SetChange::Remove { .. } => EventKind::MemberRemoved,
        SetChange::Lost { .. } => EventKind::MemberLost,
        SetChange::Damaged { .. } => EventKind::MemberDamaged,
        SetChange::Promote { .. } => EventKind::MemberPromoted,
        SetChange::Withdraw => EventKind::PromotionWithdrawn,
        SetChange::Handover { .. } => EventKind::PrimaryMoved,
        SetChange::Replace { .. } => EventKind::PrimaryReplaced,
        SetChange::Force { .. } => EventKind::SetForced,
        SetChange::Recover { .. } => EventKind::SetRecovering,
        SetChange::Return { .. } => EventKind::SetReturned,
    }
}

/// The server whose replica leaves, joins or stops being the primary.
pub(super) fn affected_server(before: &SegmentRecord, change: SetChange) -> Option<ServerId> {
    let replica = match change {
        SetChange::Remove { replica }
        | SetChange::Lost { replica }
        | SetChange::Damaged { replica }
        | SetChange::Promote { replica } => replica,
        SetChange::Handover { .. } | SetChange::Replace { .. } => before.primary,
        SetChange::Withdraw
        | SetChange::Force { .. }
        | SetChange::Recover { .. }
        | SetChange::Return { .. } => return None,
    };
    before.copies().find(|own| own.replica == replica).map(|own| own.server)
}

/// Returns the record after `change`, with the next epoch. The caller sets the run and revision. If the
/// primary's replica is lost, the member with the lowest `successor` rank takes over.
/// `incoming` is the number of replicas that a running migration adds.
pub(super) fn change<S: Ord>(
    record: &SegmentRecord,
    change: SetChange,
    incoming: usize,
    successor: impl Fn(&Member) -> S,
) -> Result<SegmentRecord, Rejected> {
    let mut next = record.clone();
    next.epoch = record.epoch.next();
    match change {
        SetChange::Remove { replica } => remove(&mut next, replica)?,
        SetChange::Lost { replica } if next.learners.iter().any(|l| l.replica == replica) => {
            let lost = take(&mut next.learners, replica)?;
            next.retired.push(lost);
        }
        SetChange::Lost { replica } | SetChange::Damaged { replica }
            if next.members.iter().all(|m| m.replica == replica) =>
        {
            // The learners have no source left. Keep those that were once members, so that an operator can
            // force one.
            let learners = std::mem::take(&mut next.learners);
            if learners.is_empty() && !record.is_active() {
                return Err(Rejected::LastMember);
            }
            let (fresh, old): (Vec<_>, Vec<_>) = learners.into_iter().partition(|l| l.fresh);
            next.retired.extend(fresh);
            next.former.extend(old);
        }
        SetChange::Lost { replica } | SetChange::Damaged { replica } => {
            let lost = take(&mut next.members, replica)?;
            let is_gone = matches!(change, SetChange::Lost { .. });
            if is_gone { &mut next.retired } else { &mut next.former }.push(lost);
            let heir =
                next.members.iter().min_by_key(|m| successor(m)).ok_or(Rejected::LastMember)?;
            if replica == next.primary {
                next.primary = heir.replica;
            }
        }
        SetChange::Promote { replica } => {
            // A replacement joins before the member that it replaces leaves.
            if next.members.len() > usize::from(next.replicas) + incoming {
                return Err(Rejected::SetFull { members: next.members.len() });
            }
            let learner = take(&mut next.learners, replica)?;
            next.members.push(Member { fresh: false, ..learner });
            adjust_floor(&mut next);
        }
        SetChange::Withdraw => {}
        SetChange::Handover { to } => lead(&mut next, to)?,
        SetChange::Replace { to } => {
            check_floor(&next)?;
            let old = next.primary;
            lead(&mut next, to)?;
            let left = take(&mut next.members, old)?;
            next.former.push(left);
        }
        SetChange::Recover { keep } => super::recovery::begin(&mut next, keep)?,
        SetChange::Return { to, with } => {
            next.return_to(to, with).map_err(|replica| Rejected::WrongRole { replica })?;
        }
        SetChange::Force { keep, damaged } => {
            // Only the sole member may be salvaged, because another member may have the missing data.
            if damaged && next.members.iter().any(|m| m.replica != keep) {
                return Err(Rejected::WrongRole { replica: keep });
            }
            // Retire learners that never finished catching up, since any of their data may be missing.
            let learners = std::mem::take(&mut next.learners);
            let (fresh, old): (Vec<_>, Vec<_>) = learners.into_iter().partition(|l| l.fresh);
            next.retired.extend(fresh);
            next.former = [std::mem::take(&mut next.members), next.former, old].concat();
            next.members.push(take(&mut next.former, keep)?);
            next.primary = keep;
            next.recovery = Recovery::default();
            // Keep the other replicas until activation, in case the chosen one is lost too.
            next.active = Some(if damaged { SALVAGED } else { FORCED });
        }
    }
    Ok(next)
}

/// Takes the replica with this id out of `copies`.
pub(super) fn take(copies: &mut Vec<Member>, replica: ReplicaId) -> Result<Member, Rejected> {
    let place = copies.iter().position(|member| member.replica == replica);
    place.map(|place| copies.remove(place)).ok_or(Rejected::WrongRole { replica })
}

fn check_floor(record: &SegmentRecord) -> Result<(), Rejected> {
    if record.members.len() <= usize::from(record.floor) {
        return Err(Rejected::BelowFloor { floor: record.floor });
    }
    Ok(())
}

fn lead(record: &mut SegmentRecord, to: ReplicaId) -> Result<(), Rejected> {
    if to == record.primary || record.member(to).is_none() {
        return Err(Rejected::WrongRole { replica: to });
    }
    record.primary = to;
    Ok(())
}

fn remove(record: &mut SegmentRecord, replica: ReplicaId) -> Result<(), Rejected> {
    if let Ok(learner) = take(&mut record.learners, replica) {
        let kept = if learner.fresh { &mut record.retired } else { &mut record.former };
        kept.push(learner);
        return Ok(());
    }
    // The primary can only be removed by `Replace`, which names its successor.
    if replica == record.primary || record.member(replica).is_none() {
        return Err(Rejected::WrongRole { replica });
    }
    check_floor(record)?;
    let left = take(&mut record.members, replica)?;
    record.former.push(left);
    Ok(())
}

/// Moves the floor to that of the replication factor. It rises only as members join, so writes do not wait for them.
pub(super) fn adjust_floor(record: &mut SegmentRecord) {
    record.floor = floor(record.replicas).min(record.floor.max(record.members.len() as u8));
}
