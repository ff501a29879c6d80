#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies changes to join tokens.

use super::{Step, events::Note, volumes::is_name};
use crate::state::{
    State,
    join::{
        Claimant, Digest, Invitation, LISTED_MS, Op, RESUME_MS, Stage, TOKENS_MAX, TTLS_MS,
        TokenRow, unknown,
    },
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Create { id, invitation, ttl_ms } => create(step, id, invitation, *ttl_ms),
        Op::Claim { id, claimant, highest_member } => claim(step, id, claimant, *highest_member),
        Op::Finish { id, claim } => finish(step, id, claim),
        Op::Delete { id } => delete(step, id),
        Op::Sweep => Ok(sweep(step)),
        Op::RetireMetaId { id } => {
            let last = last_meta_id(step.state).max(*id);
            step.state.security.join.last_meta_id.insert(Single, last);
            Ok(Applied::Done)
        }
    }
}

fn last_meta_id(state: &State) -> u64 {
    state.security.join.last_meta_id.get(&Single).copied().unwrap_or_default()
}

fn row(step: &Step<'_>, id: &str) -> Result<TokenRow, Rejected> {
    step.state.security.join.tokens.get(&id.to_owned()).cloned().ok_or_else(|| unknown(id))
}

fn create(step: &mut Step<'_>, id: &str, invitation: &Invitation, ttl_ms: u64) -> Outcome {
    if ![id, &invitation.name, &invitation.role, &invitation.serial].into_iter().all(is_name) {
        return Err(Rejected::BadName);
    }
    if !TTLS_MS.contains(&ttl_ms) {
        return Err(Rejected::invalid("a join token's lifetime must be from 1s to 7d"));
    }
    match row(step, id) {
        Ok(known) if known.invitation.verifier == invitation.verifier => {
            return Ok(Applied::Unchanged);
        }
        Ok(_) => return Err(Rejected::conflict(format!("join token {id} exists"))),
        Err(_) => {}
    }
    if step.state.security.join.tokens.len() >= TOKENS_MAX {
        return Err(Rejected::conflict("limit reached: 10,000 open or recently ended join tokens"));
    }
    let expires_ms = step.now_ms.saturating_add(ttl_ms);
    let row = TokenRow {
        invitation: invitation.clone(),
        stage: Stage::Unused,
        expires_ms,
        due_ms: expires_ms,
        claimant: None,
        meta_id: None,
    };
    store(step, id, row, "", "created");
    Ok(Applied::Done)
}

fn claim(step: &mut Step<'_>, id: &str, claimant: &Claimant, highest_member: u64) -> Outcome {
    let mut row = row(step, id)?;
    if row.admit(id, &claimant.digest, step.now_ms)? != Stage::Unused {
        return Ok(Applied::Unchanged);
    }
    if row.invitation.adds_meta_node {
        let next = last_meta_id(step.state).max(highest_member).checked_add(1);
        let next = next.ok_or_else(|| Rejected::conflict("no higher meta node id is left"))?;
        step.state.security.join.last_meta_id.insert(Single, next);
        row.meta_id = Some(next);
    }
    row.stage = Stage::Joining;
    row.due_ms = step.now_ms.saturating_add(RESUME_MS);
    row.claimant = Some(claimant.clone());
    store(step, id, row, &claimant.from, "claimed");
    Ok(Applied::Done)
}

fn finish(step: &mut Step<'_>, id: &str, claim: &Digest) -> Outcome {
    let row = row(step, id)?;
    match (row.admit(id, claim, step.now_ms)?, row.claimant.clone()) {
        (Stage::Used, _) => Ok(Applied::Unchanged),
        (_, Some(claimant)) => {
            end(step, id, row, Stage::Used, &claimant.from);
            Ok(Applied::Done)
        }
        (_, None) => Err(Rejected::conflict(format!("join token {id} has not been claimed"))),
    }
}

fn delete(step: &mut Step<'_>, id: &str) -> Outcome {
    let row = row(step, id)?;
    match row.stage {
        Stage::Unused | Stage::Joining => {
            end(step, id, row, Stage::Deleted, "");
            Ok(Applied::Done)
        }
        Stage::Expired | Stage::Deleted => Ok(Applied::Unchanged),
        Stage::Used => Err(Rejected::conflict(format!(
            "join token {id} has been used; to lock the machine out, run `tidewater cert revoke --serial {}`",
            row.invitation.serial
        ))),
    }
}

fn sweep(step: &mut Step<'_>) -> Applied {
    let due = step.state.security.join.tokens.iter().filter(|(_, row)| row.due_ms <= step.now_ms);
    let due: Vec<_> = due.map(|(id, row)| (id.clone(), row.clone())).collect();
    let applied = if due.is_empty() { Applied::Unchanged } else { Applied::Done };
    for (id, row) in due {
        if row.stage.is_open() {
            end(step, &id, row, Stage::Expired, "");
        } else {
            step.state.security.join.tokens.remove(&id);
        }
    }
    applied
}

fn end(step: &mut Step<'_>, id: &str, mut row: TokenRow, stage: Stage, actor: &str) {
    row.invitation.sealed.clear();
    row.stage = stage;
    row.due_ms = step.now_ms.saturating_add(LISTED_MS);
    store(step, id, row, actor, stage.name());
}

fn store(step: &mut Step<'_>, id: &str, row: TokenRow, actor: &str, change: &str) {
    let Invitation { name, role, serial, .. } = &row.invitation;
    let detail = format!("{change}; for {role}:{name}, certificate {serial}");
    let note = Note::by(actor, format!("join token {id}"), detail);
    step.event(EventKind::JoinTokenChanged, note);
    step.state.security.join.tokens.insert(id.to_owned(), row);
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;
    use tidewater_proto::ids::Revision;

    use super::*;
    use crate::state::command::{Command, Proposal};

    const TTL_MS: u64 = 60_000;

    fn run(state: &mut State, now_ms: u64, command: Command) -> Outcome {
        crate::state::apply::apply(state, Revision(1), &Proposal { now_ms, command })
    }

    fn op() -> impl Strategy<Value = Op> {
        (0..6, 0..3_u8, 0..2_u8).prop_map(|(kind, token, machine)| {
            let id = token.to_string();
            let digest = [machine; 32];
            let invitation = Box::new(Invitation {
                name: "node".to_owned(),
                role: "server".to_owned(),
                serial: "01".to_owned(),
                adds_meta_node: true,
                verifier: [token; 32],
                sealed: "sealed".to_owned(),
            });
            let claimant = Claimant { digest, from: machine.to_string() };
            match kind {
                0 => Op::Create { id, invitation, ttl_ms: TTL_MS },
                1 | 2 => Op::Claim { id, claimant, highest_member: 3 },
                3 => Op::Finish { id, claim: digest },
                4 => Op::Delete { id },
                _ => Op::Sweep,
            }
        })
    }

    proptest! {
        /// The clock also runs backwards, as it may after a leader change.
        #[test]
        fn a_token_admits_one_machine_before_its_expiry_and_never_reopens(
            steps in prop::collection::vec((op(), 0..2 * TTL_MS), 0..60),
        ) {
            let mut state = State::default();
            run(&mut state, 0, Command::init("c".to_owned(), 1 << 20)).unwrap();
            let (mut winners, mut ended) = (BTreeMap::new(), BTreeSet::new());
            for (op, now_ms) in steps {
                let outcome = run(&mut state, now_ms, Command::Join(op.clone()));
                if let (Op::Claim { id, claimant, .. }, Ok(applied)) = (&op, outcome) {
                    prop_assert_eq!(*winners.entry(id.clone()).or_insert(claimant.digest), claimant.digest);
                    let expires_ms = state.security.join.tokens.get(id).unwrap().expires_ms;
                    prop_assert!(applied == Applied::Unchanged || now_ms < expires_ms);
                }
                let mut meta_ids = BTreeSet::from([1, 2, 3]);
                for (id, row) in state.security.join.tokens.iter() {
                    prop_assert_eq!(row.stage.is_open(), !row.invitation.sealed.is_empty());
                    prop_assert!(row.meta_id.is_none_or(|id| meta_ids.insert(id)));
                    if row.stage.is_open() {
                        prop_assert!(!ended.contains(id));
                    } else {
                        ended.insert(id.clone());
                    }
                }
            }
            for days in [2, 4] {
                run(&mut state, days * RESUME_MS, Command::Join(Op::Sweep)).unwrap();
            }
            prop_assert_eq!(state.security.join.tokens.len(), 0);
        }
    }
}
