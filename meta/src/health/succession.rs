#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides whether a client may replace a holder: one with its own names whose process is gone (INV-SUCCESSOR), or on
//! request any holder that is silent.
//!
//! Names can be duplicated, so they only select the candidates. docs/internals/protocol.md has the rules.

use super::holders::{EXPIRE_AFTER, LATE_AFTER};
use crate::{fleet::Millis, state::rows::Process};

/// The longest wait for a holder to count as silent. It fits into an NBD handshake.
const WATCH_MAX: Millis = 20_000;

/// What a client says about itself, and about the processes that it was asked to probe.
#[derive(Debug, Default)]
pub(crate) struct Claim {
    /// `None` for a client of an earlier release.
    pub(crate) process: Option<Process>,
    pub(crate) ended: Vec<String>,
    pub(crate) running: Vec<String>,
    /// The silence after which the client replaces any holder.
    pub(crate) take_over_after: Option<Millis>,
    /// Whether the client replaces a gateway whose host is dead.
    pub(crate) take_over_dead: bool,
    /// Whether the client replaces a conflicting holder with its own names that has provably exited.
    pub(crate) take_over_exited: bool,
}

/// What is known about a holder.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The client may replace it.
    Gone,
    Kept,
    /// The client can probe the process with this key.
    Ask(String),
    /// Only its heartbeats, or their absence, can tell.
    Watch,
}

impl Claim {
    /// Judges a holder by its `silence` alone.
    pub(crate) fn judge_silence(&self, silence: Option<Millis>) -> Fate {
        let Some((limit, silence)) = self.take_over_after.zip(silence) else { return Fate::Kept };
        match limit.max(LATE_AFTER).saturating_sub(silence) {
            0 => Fate::Gone,
            1..=WATCH_MAX => Fate::Watch,
            _ => Fate::Kept,
        }
    }

    /// Judges a holder by the client's probe, which is the only proof of an exit. Returns `None` if the client cannot
    /// probe the holder.
    pub(crate) fn judge_probe(&self, holder: Option<&Process>) -> Option<Fate> {
        let (own, other) = self.process.as_ref().zip(holder)?;
        if own.scope != other.scope || own.scope.is_empty() {
            return None;
        }
        Some(if self.running.contains(&other.key) {
            Fate::Kept
        } else if self.ended.contains(&other.key) {
            Fate::Gone
        } else {
            Fate::Ask(other.key.clone())
        })
    }

    /// Judges a holder with the client's names. `silence` is `None` if the holder sends no heartbeats.
    pub(crate) fn judge(&self, holder: Option<&Process>, silence: Option<Millis>) -> Fate {
        match self.process.as_ref().zip(holder) {
            Some((own, other)) if own.key == other.key => Fate::Gone,
            _ if let Some(fate) = self.judge_probe(holder) => fate,
            Some((own, other)) if own.machine != other.machine => Fate::Kept,
            _ if silence.is_some_and(|silence| silence < EXPIRE_AFTER) => Fate::Watch,
            _ => Fate::Gone,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_holder_is_replaced_only_on_request_and_after_the_full_silence() {
        for (take_over_after, silence, expected) in [
            (Some(30_000), Some(30_000), Fate::Gone),
            (Some(30_000), Some(29_999), Fate::Watch),
            (Some(30_000), Some(9_999), Fate::Kept),
            (Some(0), Some(5_999), Fate::Watch),
            (Some(0), None, Fate::Kept),
            (None, Some(Millis::MAX), Fate::Kept),
        ] {
            let claim = Claim { take_over_after, ..Claim::default() };
            assert_eq!(claim.judge_silence(silence), expected, "{take_over_after:?} {silence:?}");
        }
    }

    #[test]
    fn a_client_of_the_same_name_replaces_only_an_exited_or_silent_local_holder() {
        let process = |[machine, scope, key]: [&str; 3]| Process {
            machine: machine.into(),
            scope: scope.into(),
            key: key.into(),
        };
        let claim = Claim {
            process: Some(process(["m", "boot", "own"])),
            ended: vec!["dead".into()],
            running: vec!["paused".into()],
            ..Claim::default()
        };
        let heard = Some(EXPIRE_AFTER - 1);
        let silent = Some(EXPIRE_AFTER);
        for (holder, silence, expected) in [
            (Some(["m", "boot", "own"]), heard, Fate::Gone),
            (Some(["m", "boot", "dead"]), heard, Fate::Gone),
            (Some(["m", "boot", "paused"]), silent, Fate::Kept),
            (Some(["m", "boot", "new"]), silent, Fate::Ask("new".into())),
            // A probe says nothing about another kernel.
            (Some(["m", "earlier boot", "dead"]), heard, Fate::Watch),
            (Some(["m", "earlier boot", "dead"]), silent, Fate::Gone),
            (Some(["clone", "its boot", "dead"]), silent, Fate::Kept),
            (None, heard, Fate::Watch),
            (None, silent, Fate::Gone),
            (None, None, Fate::Gone),
        ] {
            assert_eq!(claim.judge(holder.map(process).as_ref(), silence), expected, "{holder:?}");
        }
        let old_client = Claim::default().judge(Some(&process(["m", "boot", "own"])), heard);
        assert_eq!(old_client, Fate::Watch);
    }
}
