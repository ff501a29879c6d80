//! Server 1 is full, and writes wait for it.

use super::*;

const FULL: ServerId = ServerId(1);

struct Cluster {
    log: Log,
    planner: Planner,
    servers: BTreeMap<ServerId, Liveness>,
    low: BTreeSet<ServerId>,
    unreadable: BTreeSet<SegmentId>,
    now: Millis,
}

impl Cluster {
    fn new(sets: &[&[u64]]) -> Self {
        let mut log = Log::new(3);
        for (index, set) in (0..).zip(sets) {
            log.state.put_segment(SegmentRecord { segment: segment(index), ..record(set) });
        }
        Self {
            log,
            planner: Planner::default(),
            servers: servers(&[]).into_iter().take(3).collect(),
            low: [FULL].into(),
            unreadable: BTreeSet::new(),
            now: NOW,
        }
    }

    /// Plans and applies commands for `duration`, while writes to the `waiting` segments are repeated.
    fn run(&mut self, duration: Millis, waiting: &[u32]) {
        for _ in 0..duration / 100 {
            self.now += 100;
            for &index in waiting {
                self.planner.repair.evictions.request(segment(index), FULL, self.now);
            }
            let mut spares = spares(&self.servers);
            for spare in &mut spares {
                spare.low = self.low.contains(&spare.server);
            }
            let commands = self.planner.plan(&World {
                unreadable: &self.unreadable,
                sizes: &|_| Some(1 << 36),
                ..world(&self.log.state, &self.servers, &spares, self.now)
                    .with(&self.low, |status| status.disks.is_low = true)
            });
            for command in commands {
                self.log.run(command).expect("accepted");
            }
        }
    }

    fn activate(&mut self, index: u32) {
        let record = self.log.record(index);
        let active = Some((record.epoch, record.token));
        self.log.state.put_segment(SegmentRecord { active, ..record });
    }

    fn members(&self, index: u32) -> usize {
        self.log.record(index).members.len()
    }
}

#[test]
fn one_waiting_replica_leaves_and_is_deleted_once_the_others_serve() {
    for set in [&[1, 2, 3], &[2, 1, 3]] {
        let mut cluster = Cluster::new(&[set, set, set]);
        cluster.run(3_000, &[]);
        cluster.run(1_000, &[1, 2]);
        assert_eq!([0, 1, 2].map(|index| cluster.members(index)), [3, 2, 3]);
        assert_eq!(cluster.log.record(1).former, [member(1)]);
        cluster.activate(1);
        cluster.run(100, &[]);
        assert_eq!(cluster.log.record(1).retired, [member(1)]);

        let deleted = SegmentRecord { retired: Vec::new(), ..cluster.log.record(1) };
        cluster.log.state.put_segment(deleted);
        cluster.low.clear();
        cluster.run(5_000, &[]);
        assert_eq!(cluster.log.record(1).learners, [], "the reported space may be stale");
        cluster.run(6_000, &[]);
        assert_eq!(cluster.log.record(1).learners[0].server, FULL);
    }
}

#[test]
fn servers_that_fill_together_keep_their_replicas() {
    let mut cluster = Cluster::new(&[&[1, 2, 3]]);
    cluster.run(300, &[0]);
    cluster.low.insert(ServerId(2));
    cluster.run(5_000, &[0]);
    assert_eq!(cluster.members(0), 3);
}

#[test]
fn a_pair_keeps_both_members_and_gets_the_space_of_a_third_replica() {
    let mut cluster = Cluster::new(&[&[2, 1], &[2, 1], &[2, 3, 1]]);
    cluster.run(3_000, &[0]);
    assert_eq!(cluster.members(2), 3, "its other members are nearly full");
    cluster.planner.repair.evictions.ample = [2, 3].map(ServerId).into();
    cluster.run(3_000, &[0]);
    assert_eq!([0, 1, 2].map(|index| cluster.members(index)), [2, 2, 2]);
}

#[test]
fn a_replica_that_is_needed_after_all_rejoins() {
    let faults: [fn(&mut Cluster); 2] = [
        |cluster| cluster.unreadable.extend([segment(0)]),
        |cluster| cluster.servers.extend([(ServerId(3), Liveness::Suspect)]),
    ];
    for fault in faults {
        let mut cluster = Cluster::new(&[&[2, 3, 1]]);
        cluster.run(1_000, &[0]);
        fault(&mut cluster);
        cluster.activate(0);
        cluster.run(1_000, &[]);
        assert_eq!(cluster.log.record(0).learners, [member(1)]);
    }
}
