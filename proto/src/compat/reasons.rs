//! Gives a [`Reason`] to errors that cannot carry one: those of released servers, and [`MetaError`] itself.

use std::{
    collections::VecDeque,
    sync::{Mutex, PoisonError},
};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    lineage::{DUPLICATE, REFUSAL},
    meta_client::{DENIED, MetaCode, MetaError},
    reason::Reason,
    tls::pki::LOCKOUT_ADVICE,
};

/// Callers ask for a reason soon after the refusal, so only the latest ones are kept.
const RECEIVED_MAX: usize = 256;

/// The reasons of recent refusals by the hash of their message, oldest first. [`MetaError`] cannot have a field for
/// its reason, because released programs build it with struct literals.
static RECEIVED: Mutex<VecDeque<(u64, Reason)>> = Mutex::new(VecDeque::new());

/// Records the reason that [`of`] returns for `error` and its clones.
pub(crate) fn record(error: &MetaError, reason: Reason) {
    let hash = xxh3_64(error.message.as_bytes());
    let mut received = RECEIVED.lock().unwrap_or_else(PoisonError::into_inner);
    received.retain(|&(other, _)| other != hash);
    if received.len() == RECEIVED_MAX {
        received.pop_front();
    }
    received.push_back((hash, reason));
}

/// Returns the recorded reason of `error`. Without a record, treats it as the error of a released server.
pub(crate) fn of(error: &MetaError) -> Reason {
    let hash = xxh3_64(error.message.as_bytes());
    let received = RECEIVED.lock().unwrap_or_else(PoisonError::into_inner);
    let recorded = received.iter().find(|&&(other, _)| other == hash);
    recorded.map_or_else(|| from_text(error.code, &error.message), |&(_, reason)| reason)
}

/// Recognises the messages of releases up to 0.3.0. A new reason needs no entry here.
pub(crate) fn from_text(code: MetaCode, message: &str) -> Reason {
    use MetaCode::{Conflict, Internal, Invalid, NoRoom, NotFound};
    let starts = |text: &str| message.starts_with(text);
    match code {
        NoRoom if starts("limit reached") => Reason::LimitReached,
        NoRoom if starts("quota exceeded") => Reason::QuotaExceeded,
        NotFound if starts("no snapshot ") => Reason::UnknownSnapshot,
        NotFound if starts("migration ") => Reason::UnknownMigration,
        NotFound if starts("decision ") => Reason::UnknownDecision,
        NotFound | Conflict if starts("no join token ") || starts("join token ") => {
            Reason::UnusableJoinToken
        }
        Invalid if starts("unknown metric") => Reason::UnknownMetric,
        Internal if starts(DENIED) => Reason::Denied,
        Internal if message.ends_with("has no access rule") => Reason::UnknownMethod,
        Conflict if starts(&format!("{REFUSAL}: {DUPLICATE}")) => Reason::DuplicateDirectory,
        Conflict if starts(REFUSAL) => Reason::StaleDirectory,
        Conflict if starts("not enough space") => Reason::NotEnoughSpace,
        Conflict if message == "this node has lost acknowledged entries" => Reason::LostEntries,
        Conflict if message.ends_with(LOCKOUT_ADVICE) => Reason::QuorumLockout,
        Conflict if message.contains("as new meta node") => Reason::UnusableMetaNode,
        Conflict if message.contains("attached") => Reason::Attached,
        _ => Reason::Other,
    }
}
