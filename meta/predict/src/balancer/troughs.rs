//! Finds the steps in which a server's forecast load is low.

use std::ops::Range;

use super::{Cluster, Timeline, table::Table};

/// Load has peaks only if its highest level exceeds its lowest by this factor, and by this much utilisation.
const PEAK_FACTOR: f32 = 1.5;
const SWING_MIN: f32 = 0.01;

/// The quiet times of one server, in steps from now.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Troughs {
    /// In order of time.
    pub steps: Vec<Range<usize>>,
    /// The number of steps that the forecast covers.
    pub horizon: usize,
    /// The highest utilisation of a trough, in thousandths.
    pub limit_permille: u32,
}

/// Returns the troughs of each server, or `None` for a server whose load is level.
pub fn troughs(cluster: &Cluster, timeline: &Timeline) -> Vec<Option<Troughs>> {
    let Some(period) = timeline.period() else { return vec![None; cluster.servers.len()] };
    let table = Table::new(cluster, timeline);
    let of = |server| {
        let row = table.row(server);
        let level = |step: usize| {
            let mut cycles: Vec<_> = timeline.cycle_slots_at(step).map(|slot| row[slot]).collect();
            let usual = crate::median(&mut cycles).unwrap_or(0.0);
            if step <= timeline.near { usual.max(row[step]) } else { usual }
        };
        find(&(1..=period.max(timeline.near)).map(level).collect::<Vec<_>>())
    };
    (0..cluster.servers.len()).map(of).collect()
}

fn find(levels: &[f32]) -> Option<Troughs> {
    let low = levels.iter().copied().reduce(f32::min)?;
    let high = levels.iter().copied().reduce(f32::max)?;
    if high < (low * PEAK_FACTOR).max(low + SWING_MIN) {
        return None;
    }
    // The mean keeps one spike from hiding a broad peak, and the midpoint keeps a long peak's dips out.
    let limit = crate::mean(levels.iter().copied()).min(low.midpoint(high));
    let mut steps: Vec<Range<usize>> = Vec::new();
    // Measurements arrive up to a step late, so the step before a peak belongs to it.
    for (step, pair) in levels.windows(2).enumerate() {
        if pair[0].max(pair[1]) <= limit {
            match steps.last_mut().filter(|last| last.end == step) {
                Some(last) => last.end += 1,
                None => steps.push(step..step + 1),
            }
        }
    }
    let horizon = levels.len() - 1;
    let limit_permille = (1e3 * limit).round() as u32;
    (!steps.is_empty()).then_some(Troughs { steps, horizon, limit_permille })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn troughs_end_one_step_before_each_peak() {
        let found = find(&[0.1, 0.1, 0.1, 0.6, 0.5, 0.1, 0.1, 0.1]);
        let found = found.expect("peaks");
        assert_eq!((found.steps, found.horizon), (vec![0..2, 5..7], 7));
        assert!((212..=213).contains(&found.limit_permille));
    }

    #[test]
    fn a_spike_does_not_hide_a_broad_peak() {
        let found = find(&[0.0, 0.0, 0.0, 0.4, 0.4, 1.0, 0.4, 0.0, 0.0]).expect("peaks");
        assert_eq!(found.steps, [0..2, 7..8]);
    }

    #[test]
    fn level_or_negligible_load_has_no_troughs() {
        for levels in [&[0.5, 0.5, 0.6, 0.6][..], &[0.0, 0.0, 0.005], &[0.0; 3], &[]] {
            assert_eq!(find(levels), None, "{levels:?}");
        }
    }
}
