use tidewater_proto::{
    ids::{Epoch, Token},
    record::FORCED,
    recovery::Unproven,
};

use super::*;
use crate::{
    diagnosis::{Findings, checks::segments::check_changed_segment},
    testing::{member, record},
};

/// Servers 1 to 4, of which `down` are dead.
fn servers(down: &[u64]) -> Servers {
    let judge = |id| if down.contains(&id) { Liveness::Dead { since: 0 } } else { Liveness::Alive };
    Servers { liveness: (1..=4).map(|id| (ServerId(id), judge(id))).collect() }
}

fn case<'a>(record: &'a SegmentRecord, servers: &'a Servers) -> Case<'a> {
    Case { record, servers, is_lost: false }
}

fn decide(record: &SegmentRecord, down: &[u64], keep: u64) -> Reply<Decision> {
    case(record, &servers(down)).decide(ServerId(keep), false)
}

/// The loss of a decision that reduces the set to `keep`.
fn loss(record: &SegmentRecord, down: &[u64], keep: u64) -> Loss {
    let decision = decide(record, down, keep).unwrap();
    assert_eq!(decision.step, Step::Force { keep: ReplicaId(keep) });
    decision.loss
}

fn best(record: &SegmentRecord, down: &[u64]) -> Option<u64> {
    case(record, &servers(down)).best_server(false).ok().map(|server| server.0)
}

/// Members 1 and 2, and the former member 3.
fn at_floor() -> SegmentRecord {
    SegmentRecord { former: vec![member(3)], replicas: 3, floor: 2, ..record(&[1, 2]) }
}

fn absent(replica: u64, epoch: u64) -> Absent {
    Absent::new(ReplicaId(replica), Epoch(epoch))
}

/// Member 1 has left out 2 in the current epoch, and 3 in an earlier recovery.
fn recovering() -> SegmentRecord {
    let mut record = SegmentRecord {
        epoch: Epoch(4),
        active: Some((Epoch(4), Token(0))),
        members: vec![member(1)],
        former: vec![member(3), member(2)],
        ..at_floor()
    };
    record.recovery.holds_requests = true;
    record.recovery.absent = vec![absent(3, 2), absent(2, 4)];
    record
}

#[test]
fn only_a_set_that_waits_for_a_server_or_a_replica_is_blocked() {
    let is_blocked = |record: &SegmentRecord, down| case(record, &servers(down)).is_blocked();
    let failing_over = SegmentRecord { epoch: Epoch(2), ..record(&[1, 2, 3]) };
    assert!(!is_blocked(&failing_over, &[1]));
    assert!(!is_blocked(&at_floor(), &[3]));
    assert!(is_blocked(&failing_over, &[1, 2]));
    assert!(is_blocked(&at_floor(), &[2]));
    assert!(is_blocked(&recovering(), &[]));

    let down = servers(&[2, 3, 4]);
    let awaited = |record| [2, 3, 4].map(|id| case(&record, &down).waits_for(ServerId(id)));
    assert_eq!(awaited(at_floor()), [true, false, false]);
    assert_eq!(awaited(recovering()), [true, true, false]);
}

#[test]
fn the_advice_after_forcing_onto_a_down_server_warns_of_starting_it() {
    let forced = SegmentRecord { active: Some(FORCED), members: vec![member(1)], ..at_floor() };
    let refusal = case(&forced, &servers(&[1])).best_server(false).unwrap_err();
    assert!(format!("{refusal:?}").contains("deletes the other replicas"), "{refusal:?}");

    let mut findings = Findings::default();
    check_changed_segment(&mut findings, &forced, Some("v"), &[ServerId(1)].into(), false);
    let message = &findings.groups()[0].findings[0].message;
    assert!(message.contains("starting s1 deletes the other replicas"), "{message}");
}

#[test]
fn a_current_member_and_the_absent_replica_of_a_recovering_set_lose_nothing() {
    assert_eq!(loss(&at_floor(), &[2], 1), Loss::CurrentMember);
    assert_eq!(loss(&recovering(), &[2, 3], 1), Loss::CurrentMember);
    assert_eq!(loss(&recovering(), &[1], 2), Loss::NothingWrittenSince);
}

#[test]
fn no_other_replica_is_promised_to_have_every_write() {
    let mut restarted = at_floor();
    restarted.recovery.unproven.push(Unproven { replica: ReplicaId(1), epoch: Epoch(1) });
    let restored = SegmentRecord { active: None, ..at_floor() };
    let flush = |record| SegmentRecord { durability: Durability::Flush, ..record };
    let mut served = recovering();
    served.recovery.holds_requests = false;
    let forced = SegmentRecord { active: Some(FORCED), members: vec![member(1)], ..at_floor() };
    for (found, expected) in [
        (loss(&at_floor(), &[1, 2], 3), Loss::FormerMember),
        (loss(&recovering(), &[1, 2], 3), Loss::FormerMember),
        (loss(&served, &[1], 2), Loss::FormerMember),
        (loss(&restarted, &[2], 1), Loss::UnprovenMember),
        (loss(&restored, &[2], 1), Loss::UnprovenMember),
        (loss(&flush(at_floor()), &[1, 2], 1), Loss::Unflushed),
        (loss(&flush(recovering()), &[1], 2), Loss::Unflushed),
        (decide(&forced, &[], 1).unwrap().loss, Loss::ForcedEarlier),
    ] {
        assert_eq!(found, expected);
        assert!(!found.is_none(), "{found:?}");
    }

    let record = at_floor();
    let down = servers(&[2]);
    assert_eq!(case(&record, &down).decide(ServerId(1), true).unwrap().loss, Loss::Damaged);
}

#[test]
fn a_replica_that_is_behind_a_live_member_is_refused() {
    for (record, down, keep) in [(at_floor(), 2, 3), (at_floor(), 2, 2), (recovering(), 3, 2)] {
        let refused = decide(&record, &[down], keep);
        assert!(matches!(refused, Err(Failure::BetterReplica { better: ServerId(1) })));
    }
    let restored = SegmentRecord { active: None, ..at_floor() };
    let refusal = decide(&restored, &[2], 3).unwrap_err().to_string();
    assert!(refusal.contains("s1") && !refusal.contains("acknowledged"), "{refusal}");

    let mut stale = at_floor();
    stale.recovery.unproven.push(Unproven { replica: ReplicaId(1), epoch: Epoch(1) });
    assert_eq!(loss(&stale, &[2], 3), Loss::FormerMember);
}

#[test]
fn the_leader_prefers_a_current_member_and_never_chooses_a_replica_that_has_missed_writes() {
    let mut restarted = record(&[1, 2, 3]);
    assert_eq!(best(&restarted, &[3]), Some(1));
    restarted.recovery.unproven.push(Unproven { replica: ReplicaId(1), epoch: Epoch(1) });
    assert_eq!(best(&restarted, &[3]), Some(2));
    assert_eq!(best(&restarted, &[2, 3]), Some(1));
    assert_eq!(best(&at_floor(), &[1, 2]), None);
    assert_eq!(best(&recovering(), &[1]), Some(2));
    assert_eq!(best(&recovering(), &[1, 2]), None);
}

#[test]
fn a_lost_last_member_is_kept_only_to_salvage_it() {
    let record = recovering();
    let up = servers(&[]);
    let lost = Case { is_lost: true, ..case(&record, &up) };
    assert_eq!(lost.best_server(true).unwrap(), ServerId(2));
    assert_eq!(lost.decide(ServerId(2), false).unwrap().loss, Loss::NothingWrittenSince);
    assert!(matches!(lost.decide(ServerId(1), false), Err(Failure::KeptIsLost { .. })));

    let down = servers(&[2]);
    let lost = Case { servers: &down, ..lost };
    assert!(lost.best_server(false).is_err());
    assert_eq!(lost.best_server(true).unwrap(), ServerId(1));
}

#[test]
fn a_healthy_set_either_retires_its_diverged_replica_or_goes_back_to_it() {
    let mut record = at_floor();
    let up = servers(&[]);
    assert!(case(&record, &up).needs_no_force(ServerId(1)));
    record.recovery.absent.push(Absent { diverged: true, ..absent(3, 1) });
    assert!(!case(&record, &up).needs_no_force(ServerId(1)));

    let retire = Step::Retire { replicas: vec![ReplicaId(3)] };
    let kept = decide(&record, &[], 2).unwrap();
    assert_eq!(kept, Decision { step: retire, loss: Loss::WritesOfDiverged });
    assert_eq!(loss(&record, &[], 3), Loss::WritesSinceRecovery);
    assert!(decide(&record, &[3], 3).is_err(), "the healthy set would wait for s3");
    assert_eq!(loss(&record, &[2], 1), Loss::WritesOfDiverged);
}

#[test]
fn a_returnable_replica_loses_nothing_after_its_comparison_and_in_later_epochs() {
    let mut record = SegmentRecord { epoch: Epoch(9), ..recovering() };
    record.recovery.absent.pop();
    record.recovery.returnable = vec![ReplicaId(2)];
    assert_eq!(best(&record, &[1]), Some(2));
    assert_eq!(loss(&record, &[1], 2), Loss::NothingWrittenSince);
    assert_eq!(loss(&record, &[1], 3), Loss::FormerMember);
    let flushed = SegmentRecord { durability: Durability::Flush, ..record.clone() };
    assert_eq!(loss(&flushed, &[1], 2), Loss::NothingWrittenSince);
    assert_eq!(loss(&flushed, &[1, 2], 2), Loss::Unflushed);

    let mut findings = Findings::default();
    check_changed_segment(&mut findings, &record, Some("v"), &[ServerId(1)].into(), false);
    let message = &findings.groups()[0].findings[0].message;
    assert!(message.contains("every acknowledged write is also on s2;"), "{message}");

    record.recovery.absent.push(Absent { diverged: true, ..absent(2, 4) });
    assert_eq!(loss(&record, &[], 2), Loss::NothingWrittenSince);
    assert_eq!(loss(&record, &[], 1), Loss::WritesOfDiverged);
}

#[test]
fn a_discarded_replica_is_never_chosen_or_promised_to_have_every_write() {
    let mut record = recovering();
    record.recovery.absent = vec![Absent { discarded: true, ..absent(2, 4) }];
    assert_eq!(best(&record, &[1]), None);
    assert_eq!(loss(&record, &[1], 2), Loss::Discarded);
}
