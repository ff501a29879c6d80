//! Checks that health names the cause of a sick host's lasting fault, and does not blame the network for it.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use super::{CheckVerdict, Claim, Violation, resumed::slows_the_leader};
use crate::{
    history::Event,
    nemesis::{Bite, FINDINGS, bites},
};

const NETWORK_FAULT: &str = "NETWORK_FAULT";

/// The findings of which one must report `fault`. Clients measure no shortage of CPU time.
fn causes(fault: &Bite) -> &'static [&'static str] {
    match (fault.kind(), fault.component()) {
        ("slow syncs", _) => &["META_DISK_SLOW"],
        ("starve", "chunkserver" | "meta leader") => &["CPU_STARVED"],
        ("jump the clock", _) => &["CLOCK_WRONG"],
        // A server that has lost its replicas has no writes left that could wait.
        ("full copy-on-write disk", _) => &["FILE_SYSTEM_FULL", "FILE_SYSTEM_LOW"],
        ("corrupt packets", _) => &[NETWORK_FAULT],
        _ => &[],
    }
}

/// Judges the findings that were recorded at the end of each lasting fault.
pub(super) fn diagnosed(events: &[Event]) -> CheckVerdict {
    let faults = bites(events);
    let violation = |fault: &Bite| {
        let codes = fault.end.split_once(FINDINGS)?.1;
        let overlaps =
            |other: &&Bite| *other != fault && other.from < fault.until && fault.from < other.until;
        let others = || faults.iter().filter(overlaps);
        let expected = causes(fault);
        let is_named = expected.iter().any(|code| codes.contains(code));
        let has_broken_link = others().chain([fault]).any(|f| f.kind() == "corrupt packets");
        // A second failure kills the servers that would report.
        let hides = |other: &Bite| slows_the_leader(other) || other.kind() == "second failure";
        let note = if expected.is_empty() || fault.hits == 0 {
            return None;
        } else if !is_named && !others().any(hides) {
            format!("no {}", expected.join(" or "))
        } else if codes.contains(NETWORK_FAULT) && !has_broken_link {
            format!("{NETWORK_FAULT} on a sound network")
        } else {
            return None;
        };
        Some(Violation::noted(Claim::Misdiagnosed, [format!("{note} at the {}", fault.end)]))
    };
    CheckVerdict::of(faults.iter().filter_map(violation).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::Rank::{Invalid, Valid},
        history::Op,
    };

    #[test]
    fn health_must_name_the_cause_of_a_lasting_fault_and_no_sound_link() {
        let starved = "starve chunkserver-1";
        let corrupt = "corrupt packets, 10%, at chunkserver-2";
        for (fault, other, codes, expected) in [
            (starved, None, "CPU_STARVED NODE_SLOW", Valid),
            (starved, None, "NODE_DOWN", Invalid),
            (starved, None, "CPU_STARVED NETWORK_FAULT", Invalid),
            (starved, Some(corrupt), "CPU_STARVED NETWORK_FAULT", Valid),
            (corrupt, None, "", Invalid),
            (corrupt, Some("starve meta-1 (meta leader)"), "", Valid),
            ("starve gateway-1", None, "", Valid),
        ] {
            let mut events = vec![Event::nemesis(0, Op::Fault, fault)];
            events.extend(other.map(|other| Event::nemesis(1, Op::Fault, other)));
            events.push(Event::nemesis(
                2,
                Op::Heal,
                format!("end of: {fault}{FINDINGS}{codes}; 1 hits"),
            ));
            assert_eq!(diagnosed(&events).rank(), expected, "{fault}, {other:?}: {codes}");
        }
    }
}
