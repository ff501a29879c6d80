//! Checks each direct read that a session accepts (INV-LOCATION, INV-FENCE, INV-SUM). The history checkers find stale data.

use std::{collections::BTreeMap, ops::AddAssign};

use bytes::Bytes;
use tidewater_proto::{ids::Token, peer::Reply};

use crate::{client::PartDone, world::World};

/// What a disk has returned.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    Stored,
    Corrupt,
    /// The slot holds another chunk's data.
    Foreign,
}

/// The situations that direct reads have met.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct DirectCoverage {
    /// Reads that a session accepted.
    pub accepted: u64,
    /// Accepted reads whose attachment had ended, while the next holder waited for the lease.
    pub during_take_over: u64,
    /// Accepted reads while a migration or its rollback ran.
    pub during_migration: u64,
    /// Reads that a session rejected, and that ended after the next holder had attached.
    pub fenced: u64,
    /// Reads of corrupt data that a session rejected.
    pub corrupt: u64,
    /// Pauses of a client with a read in flight.
    pub pauses: u64,
    /// Slots whose release a renewal reported, mostly after tier moves.
    pub released_slots: u64,
}

impl DirectCoverage {
    /// Whether each situation has occurred.
    pub fn is_complete(&self) -> bool {
        self.during_take_over > 0
            && self.during_migration > 0
            && self.fenced > 0
            && self.corrupt > 0
            && self.pauses > 0
            && self.released_slots > 0
    }
}

impl AddAssign for DirectCoverage {
    fn add_assign(&mut self, other: Self) {
        self.accepted += other.accepted;
        self.during_take_over += other.during_take_over;
        self.during_migration += other.during_migration;
        self.fenced += other.fenced;
        self.corrupt += other.corrupt;
        self.pauses += other.pauses;
        self.released_slots += other.released_slots;
    }
}

#[derive(Default)]
pub(crate) struct Checker {
    pub(super) coverage: DirectCoverage,
    /// The disks' answers to the requests in flight, by client and request.
    served: BTreeMap<(u32, u64), (Bytes, Contents)>,
    /// The highest token with which an attach has returned.
    newest_token: Option<Token>,
}

impl Checker {
    pub(super) fn served(&mut self, client: u32, run: u64, data: Bytes, contents: Contents) {
        self.served.insert((client, run), (data, contents));
    }

    pub(crate) fn attached(&mut self, token: Token) {
        self.newest_token = self.newest_token.max(Some(token));
    }
}

impl World {
    /// Checks the result of a request for which a disk was read.
    pub(crate) fn check_direct_read(&mut self, client: u32, run: u64, done: &PartDone) {
        let checker = &mut self.direct.checker;
        let Some((data, contents)) = checker.served.remove(&(client, run)) else { return };
        let session = self.clients[client as usize].session.as_ref().expect("it ran the request");
        let is_fenced = Some(session.token()) < checker.newest_token;
        // The session returns a slice of the disk's buffer. If it began to copy, the coverage would fall to 0.
        let is_accepted = matches!(done, PartDone::Reply(Reply::Data(payload))
            if data.as_ptr_range().contains(&payload.data.as_ptr()));
        let coverage = &mut checker.coverage;
        if !is_accepted {
            coverage.fenced += u64::from(is_fenced);
            coverage.corrupt += u64::from(contents == Contents::Corrupt);
            return;
        }
        coverage.accepted += 1;
        coverage.during_take_over += u64::from(self.meta.core.attachment(session.id()).is_none());
        coverage.during_migration += u64::from(self.migrations.running().is_some());
        let violation = match contents {
            Contents::Foreign => "INV-LOCATION: a direct read of a reused slot",
            Contents::Corrupt => "INV-SUM: a direct read of corrupt data",
            Contents::Stored if is_fenced => "INV-FENCE: a direct read after a take-over",
            Contents::Stored => return,
        };
        self.fail(format!("{violation} succeeds at client {client}"));
    }
}
