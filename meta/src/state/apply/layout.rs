#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Records the witnesses, an operator's choice of a leader, and the default number of replicas.

use std::collections::BTreeSet;

use tidewater_proto::ids::MetaId;

use super::{Step, events::Note, volumes::check_replicas};
use crate::state::{
    layout::Op,
    outcome::{Applied, Outcome},
    rows::EventKind,
    table::Single,
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match *op {
        Op::DefaultReplicas { replicas } => set_default_replicas(step, replicas),
        Op::Role { node, is_witness } => Ok(set_role(step, node, is_witness)),
        Op::ChooseLeader { node } => Ok(choose_leader(step, node)),
    }
}

fn set_default_replicas(step: &mut Step<'_>, replicas: Option<u8>) -> Outcome {
    if let Some(replicas) = replicas {
        check_replicas(replicas)?;
    }
    if !step.state.policies.layout.default_replicas.set(Single, replicas) {
        return Ok(Applied::Unchanged);
    }
    let value = replicas.map_or_else(|| "auto".to_owned(), |replicas| replicas.to_string());
    let note = Note::by("operator", "cluster", format!("default replicas {value}"));
    step.event(EventKind::LayoutChanged, note);
    Ok(Applied::Done)
}

fn set_role(step: &mut Step<'_>, node: u64, is_witness: bool) -> Applied {
    let others = step.state.witnesses().filter(|&witness| witness != node);
    let witnesses: BTreeSet<_> = others.chain(is_witness.then_some(node)).collect();
    let row = (!witnesses.is_empty()).then_some(witnesses);
    if !step.state.policies.layout.witnesses.set(Single, row) {
        return Applied::Unchanged;
    }
    let detail = if is_witness { "is a witness" } else { "is no longer a witness" };
    step.event(EventKind::LayoutChanged, Note::by("meta", MetaId(node).to_string(), detail));
    Applied::Done
}

fn choose_leader(step: &mut Step<'_>, node: u64) -> Applied {
    let pinned_ms = (!step.state.is_witness(node)).then_some(step.now_ms);
    if !step.state.policies.layout.leader_pinned_ms.set(Single, pinned_ms) {
        return Applied::Unchanged;
    }
    let detail = match pinned_ms {
        Some(_) => "chosen as leader; no witness is preferred for an hour",
        None => "chosen as leader; a witness is preferred again",
    };
    step.event(EventKind::LayoutChanged, Note::by("operator", MetaId(node).to_string(), detail));
    Applied::Done
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        state::{command::Command, layout::LEADER_PIN_MS},
        testing::{World, register},
    };

    const ADD_WITNESS: Op = Op::Role { node: 3, is_witness: true };

    fn default_after(world: &mut World, op: Op) -> u8 {
        world.run(Command::Layout(op)).expect("applied");
        world.state.default_replicas()
    }

    #[test]
    fn the_default_is_two_replicas_only_with_a_witness_and_until_a_third_host_joins() {
        let mut world = World::new(2);
        assert_eq!(world.state.default_replicas(), 3);
        assert_eq!(default_after(&mut world, ADD_WITNESS), 2);
        assert_eq!(default_after(&mut world, Op::Role { node: 3, is_witness: false }), 3);
        assert_eq!(default_after(&mut world, ADD_WITNESS), 2);
        world.run(Command::RegisterServer(register(3, 3))).expect("registered");
        assert_eq!(world.state.default_replicas(), 3);
    }

    #[test]
    fn a_chosen_default_holds_until_it_is_withdrawn() {
        let mut world = World::new(2);
        assert_eq!(default_after(&mut world, Op::DefaultReplicas { replicas: Some(4) }), 4);
        for invalid in [0, 6] {
            let op = Op::DefaultReplicas { replicas: Some(invalid) };
            assert!(world.run(Command::Layout(op)).is_err());
        }
        assert_eq!(default_after(&mut world, ADD_WITNESS), 4);
        assert_eq!(default_after(&mut world, Op::DefaultReplicas { replicas: None }), 2);
    }

    #[test]
    fn a_chosen_leader_is_pinned_for_an_hour_or_until_the_witness_is_chosen() {
        let mut world = World::new(2);
        world.run(Command::Layout(ADD_WITNESS)).expect("applied");
        world.run(Command::Layout(Op::ChooseLeader { node: 1 })).expect("applied");
        let at = *world.state.policies.layout.leader_pinned_ms.get(&Single).expect("pinned");
        assert!(world.state.is_leader_pinned(at + LEADER_PIN_MS - 1));
        assert!(!world.state.is_leader_pinned(at + LEADER_PIN_MS));
        world.run(Command::Layout(Op::ChooseLeader { node: 3 })).expect("applied");
        assert!(!world.state.is_leader_pinned(at));
    }
}
