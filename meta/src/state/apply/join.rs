#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies changes to join tokens.

use super::{Step, events::Note, volumes::is_name};
use crate::state::{
    ClusterState,
    join::{
        Claimant, Digest, HOST_COUNTS, HostTerms, Invitation, LISTED_MS, Op, RESUME_MS, Stage,
        TOKENS_MAX, TTLS_MS, TokenRow, enrolment_id, unknown,
    },
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
    table::Single,
};

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::Create { id, invitation, ttl_ms } => create(step, id, invitation, *ttl_ms, None),
        Op::CreateForHosts { id, invitation, ttl_ms, terms } => {
            create(step, id, invitation, *ttl_ms, Some(*terms))
        }
        Op::Enrol { id, name, serial, claimant, highest_member } => {
            enrol(step, id, name, serial, claimant, *highest_member)
        }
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

fn last_meta_id(state: &ClusterState) -> u64 {
    state.security.join.last_meta_id.get(&Single).copied().unwrap_or_default()
}

fn row(step: &Step<'_>, id: &str) -> Result<TokenRow, Rejected> {
    step.state.security.join.tokens.get(&id.to_owned()).cloned().ok_or_else(|| unknown(id))
}

fn check_invitation(
    id: &str,
    invitation: &Invitation,
    hosts: Option<HostTerms>,
) -> Result<(), Rejected> {
    let Invitation { name, role, serial, .. } = invitation;
    let has_subject = match hosts {
        Some(terms) => is_name(name) || name.is_empty() && !terms.rejoins,
        None => is_name(name) && is_name(serial),
    };
    if !(has_subject && is_name(id) && is_name(role)) {
        return Err(Rejected::BadName);
    }
    let count = hosts.map_or(1, |terms| terms.remaining);
    if !HOST_COUNTS.contains(&count) || count > 1 && !name.is_empty() {
        return Err(Rejected::invalid(
            "a join token admits 1 to 1,000 hosts, and only one if it has a name",
        ));
    }
    Ok(())
}

fn check_room(state: &ClusterState) -> Result<(), Rejected> {
    if state.security.join.tokens.len() >= TOKENS_MAX {
        return Err(Rejected::conflict("limit reached: 10,000 open or recently ended join tokens"));
    }
    Ok(())
}

fn create(
    step: &mut Step<'_>,
    id: &str,
    invitation: &Invitation,
    ttl_ms: u64,
    hosts: Option<HostTerms>,
) -> Outcome {
    check_invitation(id, invitation, hosts)?;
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
    check_room(step.state)?;
    let expires_ms = step.now_ms.saturating_add(ttl_ms);
    let row = TokenRow {
        invitation: invitation.clone(),
        stage: Stage::Unused,
        expires_ms,
        due_ms: expires_ms,
        claimant: None,
        meta_id: None,
        hosts,
        parent: None,
    };
    store(step, id, row, "", "created");
    Ok(Applied::Done)
}

fn claim(step: &mut Step<'_>, id: &str, claimant: &Claimant, highest_member: u64) -> Outcome {
    let row = row(step, id)?;
    if row.admit(id, &claimant.digest, step.now_ms)? != Stage::Unused {
        return Ok(Applied::Unchanged);
    }
    begin_join(step, id, row, claimant, highest_member)
}

fn enrol(
    step: &mut Step<'_>,
    id: &str,
    name: &str,
    serial: &str,
    claimant: &Claimant,
    highest_member: u64,
) -> Outcome {
    let own_id = enrolment_id(id, &claimant.digest);
    let mut token = row(step, &own_id).or_else(|_| row(step, id))?;
    let mut terms = token.hosts.ok_or_else(|| unknown(id))?;
    let stage = token.admit(id, &claimant.digest, step.now_ms)?;
    if !is_name(name) {
        return Err(Rejected::BadName);
    }
    let bound = &token.invitation.name;
    if !bound.is_empty() && bound != name {
        return Err(Rejected::conflict(format!(
            "join token {id} admits this machine only as {bound:?}"
        )));
    }
    if stage != Stage::Unused {
        return Ok(Applied::Unchanged);
    }
    check_room(step.state)?;
    let mut own = TokenRow { parent: Some(id.to_owned()), ..token.clone() };
    name.clone_into(&mut own.invitation.name);
    serial.clone_into(&mut own.invitation.serial);
    begin_join(step, &own_id, own, claimant, highest_member)?;
    terms.remaining -= 1;
    token.hosts = Some(terms);
    if terms.remaining == 0 {
        end(step, id, token, Stage::Used, &claimant.from);
    } else {
        step.state.security.join.tokens.insert(id.to_owned(), token);
    }
    Ok(Applied::Done)
}

fn begin_join(
    step: &mut Step<'_>,
    id: &str,
    mut row: TokenRow,
    claimant: &Claimant,
    highest_member: u64,
) -> Outcome {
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
    // A machine that is still joining could otherwise have further keys certified.
    let rows = step.state.security.join.tokens.iter();
    let joining = rows.filter(|(_, own)| own.parent.as_deref() == Some(id) && own.stage.is_open());
    let joining: Vec<_> = joining.map(|(id, own)| (id.clone(), own.clone())).collect();
    let applied = if joining.is_empty() { Applied::Unchanged } else { Applied::Done };
    for (own_id, own) in joining {
        end(step, &own_id, own, Stage::Deleted, "");
    }
    match row.stage {
        Stage::Unused | Stage::Joining => {
            end(step, id, row, Stage::Deleted, "");
            Ok(Applied::Done)
        }
        Stage::Expired | Stage::Deleted => Ok(applied),
        Stage::Used if row.claimant.is_none() => Ok(applied),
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
    let detail = match row.hosts.filter(|_| row.parent.is_none()) {
        Some(terms) if name.is_empty() => format!("{change}; hosts left: {}", terms.remaining),
        Some(_) => format!("{change}; for host {name}"),
        None => format!("{change}; for {role}:{name}, certificate {serial}"),
    };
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

    fn run(state: &mut ClusterState, now_ms: u64, command: Command) -> Outcome {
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
        #[test]
        fn host_token_admits_its_count_before_its_expiry_with_distinct_meta_ids(
            count in 1..4_u32,
            claims in prop::collection::vec((0..6_u8, 0..2 * TTL_MS), 0..30),
        ) {
            let mut state = ClusterState::default();
            run(&mut state, 0, Command::init("c".to_owned(), 1 << 20)).unwrap();
            let invitation = Box::new(Invitation {
                name: String::new(),
                role: "server".to_owned(),
                serial: String::new(),
                adds_meta_node: true,
                verifier: [0; 32],
                sealed: String::new(),
            });
            let terms = HostTerms { remaining: count, lifetime_seconds: 60, server_only: false, rejoins: false };
            let create = Op::CreateForHosts { id: "t".to_owned(), invitation, ttl_ms: TTL_MS, terms };
            run(&mut state, 0, Command::Join(create)).unwrap();
            let enrol = |machine: u8, name: &str| Command::Join(Op::Enrol {
                id: "t".to_owned(),
                name: format!("{name}{machine}"),
                serial: "01".to_owned(),
                claimant: Claimant { digest: [machine; 32], from: String::new() },
                highest_member: 1,
            });
            let mut admitted = BTreeSet::new();
            for (machine, now_ms) in claims {
                let has_room = admitted.len() < count as usize && now_ms < TTL_MS;
                let is_admitted = run(&mut state, now_ms, enrol(machine, "node")).is_ok();
                prop_assert_eq!(is_admitted, has_room || admitted.contains(&machine));
                if is_admitted {
                    admitted.insert(machine);
                    prop_assert!(run(&mut state, now_ms, enrol(machine, "renamed")).is_err());
                }
            }
            let meta_ids: BTreeSet<_> = state.security.join.tokens.values().filter_map(|row| row.meta_id).collect();
            prop_assert_eq!(meta_ids, (2..).take(admitted.len()).collect::<BTreeSet<u64>>());
            run(&mut state, 0, Command::Join(Op::Delete { id: "t".to_owned() })).unwrap();
            for machine in 0..6 {
                prop_assert!(run(&mut state, 0, enrol(machine, "node")).is_err());
            }
        }

        /// The clock also runs backwards, as it may after a leader change.
        #[test]
        fn a_token_admits_one_machine_before_its_expiry_and_never_reopens(
            steps in prop::collection::vec((op(), 0..2 * TTL_MS), 0..60),
        ) {
            let mut state = ClusterState::default();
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
