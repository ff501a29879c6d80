//! The schedule of faults, as data: the same seed gives the same one.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use super::{
    fault_kind::{Harm, On, kind},
    profiles::{Nemesis, Reach},
};

/// Load before the first fault.
const FIRST_MS: std::ops::Range<u64> = 1000..2000;
/// How long a fault lasts.
const LAST_MS: std::ops::Range<u64> = 500..4000;
/// Duration of a long pause.
const LONG_MS: std::ops::Range<u64> = 12_000..36_000;
/// Duration of a fault that must last until the cluster works around it.
const SICK_MS: std::ops::Range<u64> = 4_000..8_000;
/// Duration of a fault without a workaround, which must last until health reports stuck requests.
const STUCK: Duration = Duration::from_secs(16);
/// Duration of a lasting fault: 15 s in which I/O must resume, and 10 s in which it must stay steady.
const LASTING_MS: std::ops::Range<u64> = 25_000..26_000;
/// Divisor for the duration of faults that take effect immediately.
const SHORTER: u32 = 3;
/// Quiet period between faults.
const QUIET_MS: std::ops::Range<u64> = 300..1500;
/// Quiet period after a lasting fault of a sick host: 15 s in which I/O and attaches must resume, and a margin.
const RESUMING_MS: std::ops::Range<u64> = 20_000..21_000;
/// A fault scheduled `t` after the run's nominal end is delayed by a further `t / OVERTIME_DIVISOR`.
const OVERTIME_DIVISOR: u32 = 2;

/// One fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Delay after the lane's previous fault, or after the start of the load.
    pub after: Duration,
    /// Duration of the fault.
    pub lasts: Duration,
    /// The kind of fault.
    pub harm: Harm,
    /// The kind of target.
    pub on: On,
    /// Random number that selects among the possible targets.
    pub pick: u64,
    /// Whether the cluster must serve I/O before the fault ends.
    pub is_lasting: bool,
}

impl Fault {
    /// Whether the fault takes down every process.
    pub(super) fn is_total(&self) -> bool {
        self.on == On::All && matches!(self.harm, Harm::Kill | Harm::PowerCut(_))
    }
}

/// The faults of a run of about this length, one list for each lane. At least one in each.
pub fn plan(nemesis: Nemesis, reach: Reach, seed: u64, length: Duration) -> Vec<Vec<Fault>> {
    let menus = nemesis.within(reach).into_iter();
    let last_ms = match nemesis {
        // The sick disks' faults take effect at once, which shortens them.
        Nemesis::LongPauses | Nemesis::SickDisks => LONG_MS,
        // Some links heal before a host has won, and some after.
        Nemesis::TwoHosts => LAST_MS.start..SICK_MS.end,
        Nemesis::Links => SICK_MS,
        Nemesis::Lasting
        | Nemesis::LastingDisks
        | Nemesis::LastingHosts
        | Nemesis::LastingPairs => LASTING_MS,
        _ => LAST_MS,
    };
    let quiet_ms = if nemesis.has_lasting_host_faults() { RESUMING_MS } else { QUIET_MS };
    let plan = |(lane, menu): (u64, Vec<_>)| {
        plan_lane(&menu, seed ^ (lane << 56), &last_ms, &quiet_ms, length)
    };
    (0..).zip(menus).map(plan).collect()
}

/// Spaces the faults after `length` ever wider. On a slow machine, the usual gaps are too short for jobs that need a
/// settled cluster, so a run that waits for such a job would depend on luck.
pub(crate) fn thin_out_after(length: Duration, lanes: &mut [Vec<Fault>]) {
    for lane in lanes {
        let mut at = Duration::ZERO;
        for fault in lane {
            let added = at.saturating_sub(length) / OVERTIME_DIVISOR;
            at += fault.after + fault.lasts;
            fault.after += added;
        }
    }
}

fn plan_lane(
    menu: &[(Harm, On)],
    seed: u64,
    last_ms: &std::ops::Range<u64>,
    quiet_ms: &std::ops::Range<u64>,
    length: Duration,
) -> Vec<Fault> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut between = |range: std::ops::Range<u64>| {
        (Duration::from_millis(random.random_range(range)), random.random())
    };
    let mut faults = Vec::new();
    let mut at = Duration::ZERO;
    let mut quiet = FIRST_MS;
    // Go through all faults in rounds, reshuffling for each round.
    let mut round: Vec<(Harm, On)> = Vec::new();
    loop {
        let (after, dice) = between(quiet);
        let (lasts, pick) = between(last_ms.clone());
        if round.is_empty() {
            round = menu.to_vec();
            round.shuffle(&mut StdRng::seed_from_u64(dice));
            spread_kinds(&mut round);
        }
        let Some((harm, on)) = round.pop() else { return faults };
        let lasts = if harm.hits_at_once() { lasts / SHORTER } else { lasts };
        let lasts =
            if harm == Harm::CutDataLinks || on == On::Chunkservers { STUCK } else { lasts };
        at += after + lasts;
        if at > length && !faults.is_empty() {
            return faults;
        }
        faults.push(Fault { after, lasts, harm, on, pick, is_lasting: *last_ms == LASTING_MS });
        quiet = quiet_ms.clone();
    }
}

/// Reorders `round`, which is consumed from the end, so that each kind occurs before any repeats. A short run
/// may not finish the round.
fn spread_kinds(round: &mut Vec<(Harm, On)>) {
    let mut so_far: BTreeMap<&str, usize> = BTreeMap::new();
    let mut counted = Vec::with_capacity(round.len());
    for (harm, on) in round.drain(..) {
        let times = so_far.entry(kind(&harm.to_string())).or_default();
        *times += 1;
        counted.push((Reverse(*times), (harm, on)));
    }
    counted.sort_by_key(|(times, _)| *times);
    round.extend(counted.into_iter().map(|(_, item)| item));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::ValueEnum as _;

    use super::*;
    use crate::nemesis::Network;

    const LENGTH: Duration = Duration::from_mins(1);

    #[test]
    fn the_fault_schedule_is_determined_by_the_seed() {
        let of = |seed| plan(Nemesis::Everything, Reach::ALL, seed, LENGTH);
        assert_eq!(of(1), of(1));
        assert_ne!(of(1), of(2));
        assert!(of(1).len() == 2 && of(1).iter().all(|lane| lane.len() > 5));
    }

    #[test]
    fn a_schedule_fits_the_run_length_and_has_a_fault_whenever_possible() {
        for seed in 0..100 {
            for lane in plan(Nemesis::Everything, Reach::ALL, seed, LENGTH) {
                let sum: Duration = lane.iter().map(|fault| fault.after + fault.lasts).sum();
                assert!(sum <= LENGTH, "seed {seed}: {sum:?}");
            }
            assert_eq!(plan(Nemesis::Kills, Reach::ALL, seed, Duration::ZERO)[0].len(), 1);
            assert!(plan(Nemesis::None, Reach::ALL, seed, LENGTH).is_empty());
        }
    }

    #[test]
    fn only_the_faults_in_overtime_are_spaced_wider() {
        let of = |length| plan(Nemesis::Migrations, Reach::ALL, 1, length);
        let mut lanes = of(LENGTH * 2);
        thin_out_after(LENGTH, &mut lanes);
        assert!(lanes[0].starts_with(&of(LENGTH)[0]));
        assert!(lanes[0].last().expect("a fault").after > Duration::from_secs(10));
    }

    #[test]
    fn every_fault_is_scheduled_before_any_fault_repeats() {
        for lane in plan(Nemesis::Everything, Reach::ALL, 3, LENGTH * 4) {
            let firsts: Vec<_> = lane.iter().map(|fault| (fault.harm, fault.on)).collect();
            let mut menus = Nemesis::Everything.within(Reach::ALL).into_iter();
            let menu = menus.find(|menu| menu.contains(&firsts[0])).expect("of a menu");
            assert!(menu.iter().all(|item| firsts[..menu.len()].contains(item)), "{firsts:?}");
        }
    }

    #[test]
    fn every_fault_kind_is_scheduled_before_any_kind_repeats() {
        let of = |fault: &Fault| kind(&fault.harm.to_string());
        for seed in 0..20 {
            for lane in plan(Nemesis::Everything, Reach::ALL, seed, LENGTH * 4) {
                let kinds: BTreeSet<_> = lane.iter().map(of).collect();
                let first: BTreeSet<_> = lane.iter().take(kinds.len()).map(of).collect();
                assert_eq!(first, kinds, "seed {seed}");
            }
        }
    }

    #[test]
    fn every_fault_is_of_a_known_kind() {
        for nemesis in Nemesis::value_variants() {
            let kinds = nemesis.kinds(Reach::ALL);
            assert!(!kinds.contains("other"), "{nemesis:?}: {kinds:?}");
        }
    }

    #[test]
    fn a_run_omits_faults_for_which_it_has_no_target() {
        let servers = Reach {
            gateways: false,
            clients: false,
            hosts_clients: false,
            network: Network::Untouched,
        };
        let faults = plan(Nemesis::Everything, servers, 1, LENGTH * 10).concat();
        let spared =
            |fault: &Fault| matches!(fault.on, On::Gateway | On::Client) || fault.harm.cuts();
        assert!(faults.len() > 50 && !faults.iter().any(spared), "{faults:?}");
        assert!(!Nemesis::KillGateway.can_harm(servers) && !Nemesis::Partitions.can_harm(servers));
        assert!(Nemesis::None.can_harm(servers) && Nemesis::Kills.can_harm(servers));
        let proxied = Nemesis::Everything.kinds(Reach { network: Network::Proxied, ..Reach::ALL });
        assert!(proxied.contains("stall connections") && proxied.contains("delay packets"));
        assert!(!proxied.contains("cut in two") && !proxied.contains("reorder packets"));
    }
}
