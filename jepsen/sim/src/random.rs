//! A seeded random generator whose output is independent of the platform and of crate versions.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::ops::Range;

/// `SplitMix64` (Steele, Lea, Flood 2014).
#[derive(Clone, Debug)]
pub(crate) struct Random(u64);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// The next 64 bits.
    pub(crate) fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Draws from a non-empty range. The modulo bias is negligible here.
    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        range.start + self.bits() % (range.end - range.start)
    }

    /// Returns true with probability `per_mille` / 1000.
    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        self.within(0..1_000) < per_mille
    }

    /// Picks a random element, or `None` from an empty slice.
    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let place = self.bits() as usize;
        (!from.is_empty()).then(|| from[place % from.len()])
    }

    /// Draws an interval between random events, averaging `mean`.
    pub(crate) fn until_next(&mut self, mean: u64) -> u64 {
        // The sum of two uniform numbers: less spread than an exponential one, and no logarithm.
        1 + self.within(0..mean) + self.within(0..mean)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_numbers_are_deterministic_for_a_seed() {
        // The reference implementation's first three for seed 1234567.
        let mut random = Random::new(1_234_567);
        let first =
            [6_457_827_717_110_365_317, 3_203_168_211_198_807_973, 9_817_491_932_198_370_423];
        assert_eq!([random.bits(), random.bits(), random.bits()], first);
        let mut counted = 0;
        for _ in 0..10_000 {
            assert!((5..9).contains(&random.within(5..9)));
            counted += u32::from(random.chance(100));
        }
        assert!((800..1_200).contains(&counted), "{counted}");
    }
}
