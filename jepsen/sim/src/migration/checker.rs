//! Checks INV-MIG from segment records and the shards' own reports. It reads neither the intents nor the
//! certificates of the state machine under test.

use std::{collections::BTreeMap, sync::Arc};

use tidewater_proto::{
    ids::{Epoch, ReplicaId, SegmentId, ServerId},
    record::{Member, SegmentRecord},
    rpc,
};

use super::coverage::{REVERSIBLE, STATES};

#[derive(Default)]
pub(super) struct Checker {
    state: &'static str,
    /// The records when the latest migration started.
    original: BTreeMap<SegmentId, Arc<SegmentRecord>>,
    /// The records after the previous commit.
    previous: BTreeMap<SegmentId, Arc<SegmentRecord>>,
    /// The epoch in which each replica last became a member.
    joined: BTreeMap<ReplicaId, Epoch>,
    /// The latest epoch in which a primary found each replica to match.
    matched: BTreeMap<ReplicaId, Epoch>,
}

fn is_reversible(state: &str) -> bool {
    STATES[..REVERSIBLE].contains(&state)
}

fn may_follow(from: &str, to: &str) -> bool {
    match to {
        "planned" => !STATES.contains(&from),
        "done" => from == "retiring",
        "rolling-back" => is_reversible(from),
        "rolled-back" => from == "rolling-back",
        _ => STATES.windows(2).any(|pair| pair == [from, to]),
    }
}

fn has_member_on(record: &SegmentRecord, server: ServerId) -> bool {
    record.members.iter().any(|member| member.server == server)
}

impl Checker {
    /// The server of each member at the start of the migration.
    pub(super) fn sources(&self) -> impl Iterator<Item = ServerId> {
        self.original.values().flat_map(|record| &record.members).map(|member| member.server)
    }

    /// Whether some segment had no member on `server` at the start of the migration.
    pub(super) fn lacked_a_segment(&self, server: ServerId) -> bool {
        self.original.values().any(|record| !has_member_on(record, server))
    }

    pub(super) fn verified(&mut self, result: &rpc::VerifyResult) {
        for &replica in &result.matched {
            let epoch = self.matched.entry(ReplicaId(replica)).or_default();
            *epoch = Epoch(result.epoch).max(*epoch);
        }
    }

    /// Checks the state and records that a committed command has produced.
    pub(super) fn committed(
        &mut self,
        state: &'static str,
        by_migration: bool,
        records: Vec<Arc<SegmentRecord>>,
    ) -> Result<(), String> {
        let left = std::mem::replace(&mut self.state, state);
        if left != state && !may_follow(left, state) {
            return Err(format!("state {state} follows {left}"));
        }
        if left != state && state == "planned" {
            let original: BTreeMap<_, _> = records.into_iter().map(|r| (r.segment, r)).collect();
            *self = Self { state, previous: original.clone(), original, ..Self::default() };
            return Ok(());
        }
        for after in records {
            let Some(before) = self.previous.insert(after.segment, Arc::clone(&after)) else {
                continue;
            };
            let joined = after.members.iter().filter(|m| before.member(m.replica).is_none());
            self.joined.extend(joined.map(|member| (member.replica, after.epoch)));
            if by_migration {
                self.check_removals(&before, &after)?;
            }
        }
        Ok(())
    }

    fn check_removals(&self, before: &SegmentRecord, after: &SegmentRecord) -> Result<(), String> {
        let segment = after.segment;
        let state = self.state;
        let remaining = after.members.len();
        let is_source = |member: &Member| {
            self.original.get(&segment).is_some_and(|record| has_member_on(record, member.server))
        };
        let is_verified = |member: &Member| {
            let matched = self.matched.get(&member.replica);
            matched.is_some() && matched >= self.joined.get(&member.replica)
        };
        for removed in before.members.iter().filter(|m| after.member(m.replica).is_none()) {
            if remaining < after.replicas.into() {
                return Err(format!("{segment} is reduced to {remaining} members"));
            }
            if !is_source(removed) {
                continue;
            }
            if state != "retiring" {
                return Err(format!("a source of {segment} is removed in state {state}"));
            }
            if let Some(member) = after.members.iter().find(|m| !is_source(m) && !is_verified(m)) {
                let server = member.server;
                return Err(format!(
                    "a source of {segment} is removed while {server} is unverified"
                ));
            }
        }
        Ok(())
    }
}
