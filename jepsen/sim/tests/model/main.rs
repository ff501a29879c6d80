//! Model checking of the replication protocol. `stateright` explores every history of three or four replicas
//! within the budgets below and checks the invariants in each state. Each replica runs the production
//! [`Replica::step`](tidewater_chunkserver::replica::Replica::step).

mod migration;
mod quiescence;
mod recovery;
mod state;

use std::time::Instant;

use state::{A, ALL, B, Broken, Budget, C, Late, Link, State};
use stateright::{Checker as _, HasDiscoveries, Model, Property};
use tidewater_chunkserver::replica::{Event, Replica};
use tidewater_proto::ids::{Epoch, ReplicaId};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Step {
    Persist(ReplicaId),
    Deliver(Link),
    Lose(Link),
    Write(ReplicaId),
    HandOver(ReplicaId),
    RaiseToken,
    Recover,
    AddLearner,
    Decide(usize),
    Notify(ReplicaId),
    Crash(ReplicaId),
    Restart(ReplicaId),
    Lapse,
    Read(ReplicaId),
    Tick(ReplicaId),
    Migrate,
}

/// The model: a replica set and a budget of operations and faults.
#[derive(Clone, Debug)]
struct Histories {
    members: Vec<ReplicaId>,
    budget: Budget,
    late: Late,
    broken: Option<Broken>,
    /// If set, only these links delay messages, which bounds the state space.
    slow: Option<&'static [Link]>,
}

impl Model for Histories {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State::serving(&self.members, self.budget, self.broken)]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        let budget = &state.budget;
        for id in state.ids().filter(|id| state.runs(*id)) {
            if state.has_queued(id) {
                steps.push(Step::Persist(id));
            }
            if !state.notified.contains(&id) {
                steps.push(Step::Notify(id));
            }
            if budget.crashes > 0 && self.late.crash.contains(&id) {
                steps.push(Step::Crash(id));
            }
            let leads = state.node(id).is_some_and(Replica::leads);
            // Histories with reads also send requests to a primary that is still activating.
            let is_asked = state.node(id).and_then(Replica::serves).is_some()
                || leads && self.budget.reads > 0;
            if budget.writes > 0 && is_asked {
                steps.push(Step::Write(id));
            }
            if budget.reads > 0 && is_asked {
                steps.push(Step::Read(id));
            }
            if budget.ticks > 0 && leads {
                steps.push(Step::Tick(id));
            }
        }
        for &link in state.links.keys() {
            steps.push(Step::Deliver(link));
            if budget.lost > 0 {
                steps.push(Step::Lose(link));
            }
        }
        steps.extend((0..state.proposals.len()).map(Step::Decide));
        if budget.hand_overs > 0 {
            steps.push(Step::HandOver(B));
        }
        if budget.tokens > 0 {
            steps.push(Step::RaiseToken);
        }
        if budget.survivor.is_some() {
            steps.push(Step::Recover);
        }
        // In a history with a recovery, the learner is the one that the survivor fills.
        if budget.additions > 0 && budget.survivor.is_none() {
            steps.push(Step::AddLearner);
        }
        if budget.restarts > 0 {
            steps.extend(state.ids().filter(|id| !state.runs(*id)).map(Step::Restart));
        }
        if budget.moves.first().is_some_and(|next| next.is_allowed(state)) {
            steps.push(Step::Migrate);
        }
        if budget.lapses > 0 {
            steps.push(Step::Lapse);
        }
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        let mut state = last.clone();
        let budget = &mut state.budget;
        match step {
            Step::Persist(id) => state.persist(id),
            Step::Deliver(link) => state.deliver(link),
            Step::Lose(link) => {
                budget.lost -= 1;
                state.lose(link);
            }
            Step::Write(id) => {
                let number = u64::from(budget.writes);
                budget.writes -= 1;
                state.write(id, number);
            }
            Step::HandOver(to) => {
                budget.hand_overs -= 1;
                state.hand_over(to);
            }
            Step::RaiseToken => {
                budget.tokens -= 1;
                state.raise_token();
            }
            Step::Recover => {
                let keep = budget.survivor.take()?;
                state.recover(keep);
            }
            Step::AddLearner => {
                budget.additions -= 1;
                state.add_learner(C);
            }
            Step::Decide(place) => state.decide(place),
            Step::Notify(id) => state.notify(id),
            Step::Crash(id) => {
                budget.crashes -= 1;
                state.crash(id);
            }
            Step::Restart(id) => {
                budget.restarts -= 1;
                state.restart(id);
            }
            Step::Read(id) => {
                // Numbered above every write.
                let number = u64::from(self.budget.writes + budget.reads);
                budget.reads -= 1;
                state.read(id, number);
            }
            Step::Tick(id) => {
                budget.ticks -= 1;
                state.step(id, Event::Tick);
            }
            Step::Migrate => budget.moves.split_off_first()?.commit(&mut state),
            Step::Lapse => {
                budget.lapses -= 1;
                state.lapse();
            }
        }
        state.settle(&self.late);
        let is_prompt = |link: &Link| self.slow.is_some_and(|slow| !slow.contains(link));
        while let Some(link) = state.links.keys().copied().find(is_prompt) {
            state.deliver(link);
            state.settle(&self.late);
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut properties = vec![
            Property::always("INV-LIN", |_, state| reads_see_every_acknowledged_write(state)),
            Property::always("INV-EPOCH", |_, state: &State| {
                let readers = state.ids().filter(|id| state.answers_a_read(*id)).count();
                readers <= 1 && !state.served_twice
            }),
            Property::always("INV-LOG", |_, state| logs_agree_and_members_keep(state)),
            Property::always("INV-FENCE", |_, state| no_late_write_lands(state)),
            Property::always("the model has all that is asked for", |_, state: &State| {
                !state.beyond
            }),
            Property::sometimes("a write is acknowledged", |_, state: &State| {
                !state.acked.is_empty()
            }),
        ];
        if self.budget.idle {
            properties.extend(quiescence::properties());
        }
        if self.budget.survivor.is_some() {
            properties.extend(recovery::properties());
        }
        if !self.budget.moves.is_empty() {
            properties.extend(migration::properties());
        }
        properties
    }
}

/// Any replica that answers reads has applied every acknowledged write.
fn reads_see_every_acknowledged_write(state: &State) -> bool {
    let mut readers = state.ids().filter(|id| state.answers_a_read(*id));
    !state.read_stale && readers.all(|id| state.is_current(id))
}

/// Applied logs agree on their common prefix, and acknowledged writes are durable on every member.
fn logs_agree_and_members_keep(state: &State) -> bool {
    let agree = |x: ReplicaId, y: ReplicaId| {
        let x = &state.nodes[&x].applied;
        let y = &state.nodes[&y].applied;
        x.iter().zip(y).all(|(a, b)| a == b)
    };
    let members = state.record.0.members.iter().map(|m| m.replica);
    let keep = |id: ReplicaId| state.acked.iter().all(|(_, at)| state.keeps(id, *at));
    state.ids().all(|x| state.ids().all(|y| x >= y || agree(x, y))) && members.into_iter().all(keep)
}

/// No write that was sent with an older token, after a newer one was active, is acknowledged or applied.
fn no_late_write_lands(state: &State) -> bool {
    let is_late = |number: u64| state.late.contains(&number);
    let values = state.nodes.values().flat_map(|node| &node.applied);
    let applied = values.filter_map(|(_, _, value)| *value).any(|value| is_late(value.into()));
    !applied && !state.acked.iter().any(|(number, _)| is_late(*number))
}

fn histories(members: &[ReplicaId], budget: Budget, late: Late) -> Histories {
    Histories { members: members.to_vec(), budget, late, broken: None, slow: None }
}

/// Explores all histories, asserts the properties and returns the number of states.
fn walk(histories: Histories) -> usize {
    let begun = Instant::now();
    let budget = histories.budget;
    let checker = histories.checker().threads(2).spawn_bfs().join();
    let states = checker.unique_state_count();
    println!("{budget:?}: {states} states in {:.1?}", begun.elapsed());
    checker.assert_properties();
    states
}

fn three(budget: Budget, late: Late) -> Histories {
    histories(&ALL, budget, late)
}

const NONE: Budget = Budget {
    writes: 0,
    hand_overs: 0,
    leaves: false,
    crashes: 0,
    restarts: 0,
    lapses: 0,
    tokens: 0,
    survivor: None,
    additions: 0,
    lost: 0,
    reads: 0,
    ticks: 0,
    idle: false,
    moves: &[],
};

/// Any replica may persist late, receive records late, or crash.
const ANYHOW: Late = Late { disks: &ALL, notified: &ALL, crash: &ALL };

#[test]
fn two_writes_a_crash_an_epoch_change_and_leases_that_run_out_keep_the_invariants() {
    let budget = Budget { writes: 2, hand_overs: 1, crashes: 1, lapses: 1, ..NONE };
    let states = walk(three(budget, Late { disks: &[], notified: &[A], crash: &[A] }))
        + walk(three(
            Budget { lapses: 0, ..budget },
            Late { disks: &[B], notified: &[A, B], crash: &[A] },
        ))
        + walk(three(
            Budget { leaves: true, ..budget },
            Late { disks: &[], notified: &[A], crash: &[A, C] },
        ))
        // The incoming primary crashes.
        + walk(three(Budget { lapses: 0, ..budget }, Late { disks: &[], notified: &[A], crash: &[B] }));
    println!("states walked: {states}");
    assert!(states >= 100_000, "only {states} states");
}

#[test]
fn a_primary_that_restarts_inside_its_epoch_serves_only_in_a_newer_one() {
    let budget = Budget { writes: 2, crashes: 1, restarts: 1, lapses: 1, ..NONE };
    let raised = Budget { writes: 1, crashes: 1, restarts: 1, hand_overs: 1, lapses: 1, ..NONE };
    let states = walk(three(budget, Late { disks: &[A, B], notified: &[A, B], crash: &[A] }))
        + walk(three(raised, Late { disks: &[A], notified: &[A, B], crash: &[A] }));
    println!("states walked: {states}");
    assert!(states >= 10_000, "only {states} states");
}

#[test]
fn a_member_is_added_while_another_crashes_and_clients_write() {
    let budget = Budget { writes: 1, additions: 1, crashes: 1, ..NONE };
    let states =
        walk(histories(&[A, B], budget, Late { disks: &[C], notified: &[A], crash: &[C] }))
            + walk(histories(&[A, B], budget, Late { disks: &[], notified: &[A], crash: &[B] }));
    println!("states walked: {states}");
    assert!(states >= 10_000, "only {states} states");
    // Prove that the addition can complete, by finding a counterexample to the opposite claim.
    let late = Late { disks: &[], notified: &[A], crash: &[] };
    let added = Added(histories(&[A, B], Budget { writes: 1, additions: 1, ..NONE }, late));
    let checker = added.checker().finish_when(HasDiscoveries::Any).spawn_bfs().join();
    checker.assert_any_discovery("no epoch of three members serves");
}

/// The same model with one deliberately false property: adding a member never completes.
#[derive(Clone, Debug)]
struct Added(Histories);

impl Model for Added {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        self.0.init_states()
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        self.0.actions(state, steps);
    }

    fn next_state(&self, last: &State, step: Step) -> Option<State> {
        self.0.next_state(last, step)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![Property::always("no epoch of three members serves", |_, state: &State| {
            let record = &state.record.0;
            let serves = state.node(A).and_then(Replica::serves) == Some(record.epoch);
            !(serves && record.epoch > Epoch(1) && record.members.len() == 3)
        })]
    }
}

#[test]
fn a_raised_token_fences_requests_sent_with_the_old_token() {
    let budget = Budget { writes: 1, tokens: 1, hand_overs: 1, ..NONE };
    let lost = Budget { writes: 2, tokens: 1, lost: 1, crashes: 1, ..NONE };
    let states = walk(three(budget, Late { disks: &[], notified: &[A], crash: &[] }))
        + walk(three(lost, Late { disks: &[A], notified: &[A, B], crash: &[A, C] }));
    println!("states walked: {states}");
    assert!(states >= 10_000, "only {states} states");
}

/// Asserts that the checker finds a violation of `property` with a broken driver.
fn refutes(broken: Broken, property: &'static str, budget: Budget, late: Late) {
    let histories = Histories { broken: Some(broken), ..three(budget, late) };
    let found = HasDiscoveries::AnyOf([property].into());
    let checker = histories.checker().threads(2).finish_when(found).spawn_bfs().join();
    let path = checker.assert_any_discovery(property);
    println!("{broken:?}: {:?}", path.into_actions());
}

#[test]
fn the_model_checker_catches_deliberately_broken_drivers() {
    let prompt = Late { disks: &[], notified: &[A], crash: &[A] };
    let write = Budget { writes: 1, ..NONE };
    refutes(Broken::EarlyDurable, "INV-LOG", write, ANYHOW);
    let lapses = Budget { hand_overs: 1, leaves: true, lapses: 1, ..NONE };
    let notified = Late { disks: &[], notified: &ALL, crash: &[] };
    refutes(Broken::StillClock, "INV-EPOCH", lapses, notified);
    refutes(Broken::StillClock, "INV-LIN", Budget { writes: 1, ..lapses }, notified);
    let restarts = Budget { writes: 1, crashes: 1, restarts: 1, lapses: 1, ..NONE };
    refutes(Broken::SameRun, "INV-EPOCH", restarts, prompt);
    refutes(Broken::EarlyFence, "INV-FENCE", Budget { tokens: 1, ..write }, prompt);
}
