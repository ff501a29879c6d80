//! A second failure during a recovery.

use tidewater_proto::record::SetChange;

use super::{
    RESUMES_WITHIN, members,
    model::{CLIENT, Cluster},
};

/// Runs until server 3 has begun to recover from the failure of the other members, and has a learner on server 4.
fn await_learner(cluster: &mut Cluster) {
    for _ in 0..100 {
        let record = &cluster.records()[0];
        if record.is_provisional() && !record.learners.is_empty() {
            return;
        }
        cluster.run(200);
    }
    panic!("no recovery: {:#?}", cluster.records());
}

fn recovering() -> Cluster {
    let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
    cluster.dead.extend([1, 2]);
    await_learner(&mut cluster);
    cluster
}

fn has_returned(cluster: &Cluster) -> bool {
    cluster.changes.iter().any(|(_, _, change)| matches!(change, SetChange::Return { .. }))
}

#[test]
fn a_set_returns_to_its_former_members_whenever_they_come_back_after_the_survivors_death() {
    for delay in [0, 200, 400, 1_000, 3_000, 60_000] {
        let mut cluster = recovering();
        // The survivor has reported where its log ended, so the comparison does not delay a rejoin.
        cluster.dead.insert(3);
        cluster.run(delay);
        cluster.dead = [3].into();
        assert!(cluster.run_until_serving(5_000).is_some(), "{delay} ms: {:#?}", cluster.records());
        assert_eq!(members(&cluster.records()[0]), [1, 2].into(), "{delay} ms");
    }
}

#[test]
fn a_set_returns_to_one_former_member_only_if_that_can_fill_a_replica() {
    let mut cluster = recovering();
    cluster.dead = [2, 3, 4].into();
    assert_eq!(cluster.run_until_serving(60_000), None);
    assert!(!has_returned(&cluster), "the survivor's restart must still end the stall");

    cluster.dead.remove(&4);
    cluster.run(3_000);
    let record = &cluster.records()[0];
    assert!(record.is_recovering() && members(record) == [1].into(), "{record:#?}");
    cluster.dead.remove(&2);
    assert!(cluster.run_until_serving(5_000).is_some(), "{:#?}", cluster.records());
}

#[test]
fn a_set_returns_from_a_survivor_that_runs_but_reaches_no_other_server() {
    let mut cluster = recovering();
    cluster.split(&[3], &[1, 2, 4]);
    cluster.dead.clear();
    assert!(cluster.run_until_serving(RESUMES_WITHIN).is_some(), "{:#?}", cluster.records());
    assert!(has_returned(&cluster));
}

#[test]
fn a_set_does_not_return_to_the_side_of_a_split_that_its_writer_cannot_reach() {
    let mut cluster = Cluster::new(5, &[&[1, 2, 3]]);
    cluster.split(&[1, 2], &[3, 4, 5, CLIENT]);
    await_learner(&mut cluster);
    cluster.dead.insert(3);
    cluster.run(40_000);
    assert!(!has_returned(&cluster));
    cluster.dead.clear();
    assert!(cluster.run_until_serving(RESUMES_WITHIN).is_some(), "{:#?}", cluster.records());
}
