//! Gives a [`Reason`] to errors that cannot carry one: those of released servers, and [`MetaError`] itself.
//!
//! Released signatures return a `MetaError`, which cannot gain a field but has a `reason` method. The table here serves
//! only those signatures. Code that makes a call and branches on its reason uses `call_with_reason` instead.

use std::{
    collections::{HashMap, HashSet},
    mem,
    sync::{LazyLock, Mutex, PoisonError},
};

use xxhash_rust::xxh3::xxh3_64;

use crate::{
    lineage::{DUPLICATE, REFUSAL},
    meta_client::{CallError, DENIED, MetaCode, MetaError},
    reason::Reason,
    tls::pki::LOCKOUT_ADVICE,
};

/// The messages in one generation of [`Messages`], which then takes about 300 KiB.
const GENERATION_MAX: usize = 16_384;

/// The reasons that conversions to [`MetaError`] have dropped. Only the released [`MetaError::reason`] needs them.
static DROPPED: LazyLock<Mutex<DroppedReasons>> = LazyLock::new(Mutex::default);

/// Each reason has its own bound, so that frequent refusals cannot displace rare ones.
#[derive(Default)]
struct DroppedReasons(HashMap<Reason, Messages>);

/// The hashes of one reason's latest messages.
#[derive(Default)]
struct Messages {
    current: HashSet<u64>,
    previous: HashSet<u64>,
}

impl DroppedReasons {
    fn insert(&mut self, message: &str, reason: Reason) {
        let hash = xxh3_64(message.as_bytes());
        // Servers of different releases may give one message different reasons. The latest applies.
        for messages in self.0.values_mut() {
            messages.current.remove(&hash);
            messages.previous.remove(&hash);
        }
        let messages = self.0.entry(reason).or_default();
        if messages.current.len() == GENERATION_MAX {
            messages.previous = mem::take(&mut messages.current);
        }
        messages.current.insert(hash);
    }

    fn get(&self, message: &str) -> Option<Reason> {
        let hash = xxh3_64(message.as_bytes());
        self.0.iter().find_map(|(&reason, Messages { current, previous })| {
            (current.contains(&hash) || previous.contains(&hash)).then_some(reason)
        })
    }
}

/// Records the reason that [`of`] returns once `error` has become a [`MetaError`]. Transient errors have no reason.
pub(crate) fn record(error: &CallError) {
    if !error.is_transient() {
        DROPPED.lock().unwrap_or_else(PoisonError::into_inner).insert(&error.message, error.reason);
    }
}

/// Returns the recorded reason of `error`. Without a record, treats it as the error of a released server.
pub(crate) fn of(error: &MetaError) -> Reason {
    let recorded = DROPPED.lock().unwrap_or_else(PoisonError::into_inner).get(&error.message);
    recorded.unwrap_or_else(|| from_text(error.code, &error.message))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_one_reason_is_bounded_and_displaces_no_other_reason() {
        let mut dropped = DroppedReasons::default();
        dropped.insert("rare", Reason::Attached);
        dropped.insert("rare", Reason::WrongKey);
        assert_eq!(dropped.get("rare"), Some(Reason::WrongKey));
        for session in 0..=2 * GENERATION_MAX {
            dropped.insert(&session.to_string(), Reason::Attached);
        }
        assert_eq!(dropped.get("rare"), Some(Reason::WrongKey));
        assert_eq!(dropped.get(&GENERATION_MAX.to_string()), Some(Reason::Attached));
        assert_eq!(dropped.get("0"), None);
    }
}
