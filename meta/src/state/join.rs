#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Join tokens. Table tags 120 to 124 are reserved for them.
//!
//! Rows hold only hashes of the secrets that a joining machine presents, and a sealed TLS directory that the cluster
//! cannot decrypt. A token's lifetime is measured on the leader's wall clock.
//!
//! A host token has no sealed directory. Each machine that claims a host token gets a row of its own, called an
//! enrolment, which then passes through the same stages as a single-use token.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use tidewater_proto::reason::Reason;

use super::{
    named::named,
    outcome::Rejected,
    table::{Single, tables},
};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
pub(crate) const TTLS_MS: RangeInclusive<u64> = 1_000..=7 * DAY_MS;
/// How long the machine that claimed a token may repeat its join.
pub(crate) const RESUME_MS: u64 = DAY_MS;
/// How long an ended token stays listed.
pub(crate) const LISTED_MS: u64 = DAY_MS;
pub(crate) const HOST_COUNTS: RangeInclusive<u32> = 1..=1_000;
pub(crate) const TOKENS_MAX: usize = 10_000;

tables! {
    tokens: String => TokenRow = 120,
    /// The highest meta node id that a token has assigned or that has left the cluster.
    last_meta_id: Single => u64 = 121,
}

/// A SHA-256 hash.
pub(crate) type Digest = [u8; 32];

/// The fields that the administrator supplies when creating a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Invitation {
    pub(crate) name: String,
    pub(crate) role: String,
    pub(crate) serial: String,
    pub(crate) adds_meta_node: bool,
    pub(crate) verifier: Digest,
    /// The encrypted TLS directory for the joining machine. Empty once the token has ended.
    pub(crate) sealed: String,
}

/// The terms of a host token, which its enrolments copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HostTerms {
    /// The number of further machines that the token admits.
    pub(crate) remaining: u32,
    pub(crate) lifetime_seconds: i64,
    /// Withholds the certificates of the host's admin and console.
    pub(crate) server_only: bool,
    /// The token replaces the certificates of an existing host.
    pub(crate) rejoins: bool,
}

/// The key of the enrolment row for the machine that presented `claim` for the host token `token`.
pub(crate) fn enrolment_id(token: &str, claim: &Digest) -> String {
    format!("{token}-{}", hex::encode(&claim[..6]))
}

named! {
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "kebab-case")]
    pub(crate) enum Stage {
        Unused = "unused",
        /// Claimed by a machine that has not finished.
        Joining = "joining",
        Used = "used",
        Expired = "expired",
        Deleted = "deleted",
    }
}

impl Stage {
    pub(crate) fn is_open(self) -> bool {
        matches!(self, Self::Unused | Self::Joining)
    }
}

/// The machine that claimed a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claimant {
    /// The hash of the random value (the claim) that the machine presented.
    pub(crate) digest: Digest,
    /// Its IP address, for the audit trail.
    pub(crate) from: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TokenRow {
    pub(crate) invitation: Invitation,
    pub(crate) stage: Stage,
    /// The Unix time until which a machine may claim the token.
    pub(crate) expires_ms: u64,
    /// When an open token expires, or an ended one is forgotten.
    pub(crate) due_ms: u64,
    pub(crate) claimant: Option<Claimant>,
    pub(crate) meta_id: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hosts: Option<HostTerms>,
    /// For an enrolment, the id of the host token that the machine claimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent: Option<String>,
}

impl TokenRow {
    /// The stage, counting an expiry that the leader has yet to record.
    pub(crate) fn stage_at(&self, now_ms: u64) -> Stage {
        if self.stage.is_open() && now_ms >= self.due_ms { Stage::Expired } else { self.stage }
    }

    /// Returns the stage if the holder of this claim may use the token.
    pub(crate) fn admit(&self, id: &str, claim: &Digest, now_ms: u64) -> Result<Stage, Rejected> {
        let refused = |why: &str| {
            Err(Rejected::conflict(format!("join token {id} {why}"))
                .because(Reason::UnusableJoinToken))
        };
        match (&self.claimant, self.stage_at(now_ms)) {
            (Some(other), _) if other.digest != *claim => {
                refused(&format!("has already been used, from {}", other.from))
            }
            (None, Stage::Used) => refused("has already been used by as many hosts as it admits"),
            (_, Stage::Expired) => refused("has expired"),
            (_, Stage::Deleted) => refused("has been deleted"),
            (_, stage) => Ok(stage),
        }
    }
}

pub(crate) fn unknown(id: &str) -> Rejected {
    Rejected::not_found(format!("no join token {id:?}; it may have expired"))
        .because(Reason::UnusableJoinToken)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {
    Create {
        id: String,
        invitation: Box<Invitation>,
        ttl_ms: u64,
    },
    /// Binds a token to the machine that claims it. The leader proposes this only after the machine has proved that it
    /// holds the token.
    Claim {
        id: String,
        claimant: Claimant,
        highest_member: u64,
    },
    CreateForHosts {
        id: String,
        invitation: Box<Invitation>,
        ttl_ms: u64,
        terms: HostTerms,
    },
    /// Like `Claim`, for a host token. The leader has checked that `name` is free.
    Enrol {
        id: String,
        name: String,
        serial: String,
        claimant: Claimant,
        highest_member: u64,
    },
    Finish {
        id: String,
        claim: Digest,
    },
    Delete {
        id: String,
    },
    /// Expires and forgets the tokens that are due.
    Sweep,
    /// Keeps tokens from assigning the id of a meta node that is leaving.
    RetireMetaId {
        id: u64,
    },
}
