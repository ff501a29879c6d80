//! Read leases (rule 6). A primary serves reads only with a lease from every member, and a member answers a
//! new primary only after its previous grant has ended.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::collections::{BTreeMap, VecDeque};

use tidewater_proto::ids::ReplicaId;

use super::time::{Time, Timing};

/// Number of lease requests whose send time is kept. Covers more than one lease period.
const ASKED_MAX: usize = 64;

/// The leases that a primary holds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Holder {
    /// Number and time of each request, oldest first. Time is read before the request is sent.
    asked: VecDeque<(u64, Time)>,
    until: BTreeMap<ReplicaId, Time>,
    last_number: u64,
}

impl Holder {
    /// Continues request numbering from `last_number`, the last used by this replica as primary.
    pub(crate) fn new(last_number: u64) -> Self {
        Self { last_number, ..Self::default() }
    }

    /// Time of the latest lease request.
    pub(crate) fn last_asked(&self) -> Option<Time> {
        self.asked.back().map(|(_, at)| *at)
    }

    /// Numbers a new request sent at `now`.
    pub(crate) fn ask(&mut self, now: Time) -> u64 {
        self.last_number += 1;
        self.asked.push_back((self.last_number, now));
        if self.asked.len() > ASKED_MAX {
            self.asked.pop_front();
        }
        self.last_number
    }

    /// Records a grant. The lease runs from the time its request was sent.
    pub(crate) fn granted(&mut self, from: ReplicaId, number: u64, timing: &Timing) {
        let Some(&(_, sent)) = self.asked.iter().rfind(|(n, _)| *n == number) else {
            return;
        };
        let until = sent.after(timing.holder_lease());
        let held = self.until.entry(from).or_default();
        *held = (*held).max(until);
    }

    /// Discards the lease from `granter`, which may have restarted and be temporarily unable to renew it.
    pub(crate) fn forget(&mut self, granter: ReplicaId) {
        self.until.remove(&granter);
    }

    /// Whether every one of `granters` has granted a lease that is valid at `now`.
    pub(crate) fn covers(&self, mut granters: impl Iterator<Item = ReplicaId>, now: Time) -> bool {
        granters.all(|g| self.until.get(&g).is_some_and(|&until| now < until))
    }

    /// The latest request number. Returning it releases all leases up to that request.
    pub(crate) fn last_number(&self) -> u64 {
        self.last_number
    }
}

/// A lease that this member has granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Grant {
    pub(crate) holder: ReplicaId,
    pub(crate) number: u64,
    pub(crate) until: Time,
}

/// A member's outstanding grant. Grants are not persisted, so a restarted member waits one full lease period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Granter {
    /// Latest possible expiry of a lease granted before the restart.
    restarted_until: Time,
    grant: Option<Grant>,
}

impl Granter {
    pub(crate) fn new(restarted_until: Time) -> Self {
        Self { restarted_until, grant: None }
    }

    /// Grants `holder` a lease starting at `now`.
    pub(crate) fn grant(&mut self, holder: ReplicaId, number: u64, now: Time, timing: &Timing) {
        assert!(self.is_free_for(holder, now), "INV-EPOCH: one primary at a time has the lease");
        let until = now.after(timing.lease);
        self.grant = Some(Grant { holder, number, until });
    }

    /// Releases the grants to `holder` up to request `number`.
    pub(crate) fn returned(&mut self, holder: ReplicaId, number: u64) {
        if self.grant.is_some_and(|g| g.holder == holder && g.number <= number) {
            self.grant = None;
        }
    }

    /// Whether no replica other than `next` can hold a lease from this member at `now`.
    pub(crate) fn is_free_for(&self, next: ReplicaId, now: Time) -> bool {
        now >= self.restarted_until && self.grant.is_none_or(|g| g.holder == next || now >= g.until)
    }
}
