//! Ranks the servers that could take a segment's load, and names the term of the rank by which each one lost.

use crate::planner::CandidateVerdict;

/// The share of its rank that the most distant server loses.
const DISTANCE_PENALTY: f32 = 0.2;
/// The share of its rank that the busiest server loses. Breaks ties between servers that can take the load at no cost.
const LOAD_PENALTY: f32 = 0.1;
/// The share of its rank that a server loses if it holds every segment of the volume.
const CROWDING_PENALTY: f32 = 0.1;
/// A smaller difference in utilisation does not show in an explanation, which has whole percents.
pub(super) const VISIBLE: f32 = 0.01;

/// The terms of one server's rank.
#[derive(Clone, Copy, Debug)]
pub(super) struct Merit {
    /// The overload cost that the move removes, less the cost that it adds.
    pub(super) gain: f32,
    /// The distance from the volume's reader, from 0 to 1.
    pub(super) distance: f32,
    /// The highest utilisation during the overload, with the segment.
    pub(super) utilisation: f32,
    /// The share of the volume's segments that the server holds already.
    pub(super) crowding: f32,
}

impl Merit {
    /// The share of the gain that does not count towards the rank.
    pub(super) fn penalty(&self) -> f32 {
        DISTANCE_PENALTY * self.distance
            + LOAD_PENALTY * self.utilisation.min(1.0)
            + CROWDING_PENALTY * self.crowding
    }

    /// The term that cost this server most against `winner`.
    pub(super) fn lost_to(&self, winner: &Self) -> CandidateVerdict {
        let busier = self.utilisation - winner.utilisation;
        let gain_verdict = if busier >= VISIBLE {
            CandidateVerdict::LessHeadroom
        } else {
            CandidateVerdict::LessGain
        };
        let losses = [
            ((winner.gain - self.gain) / winner.gain.abs().max(1e-6), gain_verdict),
            (DISTANCE_PENALTY * (self.distance - winner.distance), CandidateVerdict::Farther),
            (LOAD_PENALTY * busier, CandidateVerdict::LessHeadroom),
            (CROWDING_PENALTY * (self.crowding - winner.crowding), CandidateVerdict::Crowded),
        ];
        let visible = losses.into_iter().filter(|&(loss, _)| loss >= LOAD_PENALTY * VISIBLE);
        visible.max_by(|a, b| a.0.total_cmp(&b.0)).map_or(CandidateVerdict::Tied, |loss| loss.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_less_busy_server_never_loses_for_its_headroom() {
        let winner = Merit { gain: 10.0, distance: 0.1, utilisation: 0.39, crowding: 0.0 };
        let idler = Merit { utilisation: 0.33, ..winner };
        for (loser, verdict) in [
            (Merit { gain: 9.0, ..idler }, CandidateVerdict::LessGain),
            (Merit { gain: 9.99, distance: 0.5, ..idler }, CandidateVerdict::Farther),
            (Merit { crowding: 0.5, ..idler }, CandidateVerdict::Crowded),
            (Merit { gain: 9.0, utilisation: 0.6, ..winner }, CandidateVerdict::LessHeadroom),
            (Merit { utilisation: 0.392, ..winner }, CandidateVerdict::Tied),
        ] {
            assert_eq!(loser.lost_to(&winner), verdict, "{loser:?}");
        }
    }
}
