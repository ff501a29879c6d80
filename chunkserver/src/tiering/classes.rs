//! The classes hot, warm and cold.

use super::heat::{Heat, Ticks};

pub(super) const HOT: usize = 0;
pub(super) const WARM: usize = 1;
pub(super) const COLD: usize = 2;

/// Scales of the features other than frequency, which should dominate the distance.
const AGE_SCALE: f32 = 0.5;
const SHARE_SCALE: f32 = 0.25;

/// Log accesses, log visits, log age in minutes, read share and sequential share.
pub type Features = [f32; 5];

/// The features of a reused chunk. Any other chunk is cold.
pub(super) fn features(heat: Heat, now: Ticks) -> Option<Features> {
    heat.is_reused(now).then(|| {
        [
            heat.accesses(now).ln_1p(),
            heat.visits(now).ln_1p(),
            AGE_SCALE * (heat.age_seconds(now) / 60.0).ln_1p(),
            SHARE_SCALE * heat.read_share(),
            SHARE_SCALE * heat.sequential_share(),
        ]
    })
}

/// Orders clusters: frequent and recent is hot.
pub(super) fn temperature(features: &Features) -> f32 {
    features[0] + features[1] - features[2]
}

/// The class that a temperature indicates by itself: hot from about four recent accesses.
pub(super) fn absolute_class(temperature: f32) -> usize {
    match temperature {
        3.0.. => HOT,
        0.0.. => WARM,
        _ => COLD,
    }
}

/// Cluster centres with their classes. Without centres, fixed thresholds apply.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Classes(pub(super) Vec<(Features, usize)>);

impl Classes {
    /// Returns 0 for hot, 1 for warm and 2 for cold.
    pub(super) fn of(&self, features: Option<&Features>) -> usize {
        let Some(features) = features else { return COLD };
        let distance = |centre: &Features| -> f32 {
            centre.iter().zip(features).map(|(a, b)| (a - b) * (a - b)).sum()
        };
        let nearest = self.0.iter().min_by(|a, b| distance(&a.0).total_cmp(&distance(&b.0)));
        nearest.map_or_else(|| absolute_class(temperature(features)), |&(_, class)| class)
    }
}
