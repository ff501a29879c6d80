//! INV-LOAD: load alone changes no replica set.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Violation};
use crate::history::{Event, Op, Value};

/// Fails on any recorded eviction. They are recorded only while no fault justifies them.
pub(super) fn steady(events: &[Event]) -> CheckVerdict {
    let evictions = events.iter().filter_map(|event| match (event.op, &event.value) {
        (Op::Evict, Value::Text(text)) => Some(Violation::noted(Claim::Evicted, [text])),
        _ => None,
    });
    CheckVerdict::of(evictions.collect())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::checker::judge;

    #[test]
    fn an_eviction_under_load_invalidates_the_run() {
        let is_reported = |events: &[Event]| {
            judge(events, Duration::MAX).iter().any(|(_, verdict)| {
                matches!(verdict, CheckVerdict::Invalid(found) if found.iter().any(|v| v.claim == Claim::Evicted))
            })
        };
        let events = [
            Event::nemesis(1, Op::Copies, "3/3"),
            Event::nemesis(2, Op::Evict, "member-removed v1.0 (silent)"),
        ];
        assert!(is_reported(&events) && !is_reported(&events[..1]));
    }
}
