//! Volumes and snapshots match the model of the management workload, and its operations leave nothing behind.
//!
//! The operators compare as they go, because the model also determines which operations are possible.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Undecided, Violation};
use crate::history::{Event, Managed, Op, noted};

/// Collects the operators' findings. The verdict is unknown if they did not finish their final checks.
pub fn modelled(events: &[Event]) -> CheckVerdict {
    let mut found = Vec::new();
    let mut is_finished = false;
    for note in noted(events, Op::Manage, Managed::read) {
        match note {
            Managed::Violation(text) => found.push(Violation::noted(Claim::ModelDiffers, [text])),
            Managed::Finished => is_finished = true,
            Managed::Ran(_) | Managed::Interrupted(_) | Managed::Done(_) => {}
        }
    }
    if found.is_empty() && !is_finished {
        return CheckVerdict::Unknown(Undecided::NoFinalReads);
    }
    CheckVerdict::of(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Rank;

    #[test]
    fn only_a_finished_run_without_violations_is_valid() {
        let rank = |notes: &[&Managed]| {
            let event = |note: &&Managed| Event::nemesis(0, Op::Manage, note.to_string());
            modelled(&notes.iter().map(event).collect::<Vec<_>>()).rank()
        };
        let done = Managed::Done("write".into());
        let wrong = Managed::Violation("a: b".into());
        assert_eq!(rank(&[&done, &Managed::Finished]), Rank::Valid);
        assert_eq!(rank(&[&done]), Rank::Unknown);
        assert_eq!(rank(&[&wrong, &Managed::Finished]), Rank::Invalid);
    }
}
