//! The hash for tables on the request path.

use std::hash::{BuildHasher, Hasher, RandomState};

/// A multiplicative hash for keys made of a few integers. A 1 MiB request looks up 256 blocks, for which the
/// standard hash is too slow. The random seed keeps clients from choosing offsets that collide.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IntegerHash(u64);

impl Default for IntegerHash {
    fn default() -> Self {
        Self(RandomState::new().hash_one(0))
    }
}

impl BuildHasher for IntegerHash {
    type Hasher = Self;

    fn build_hasher(&self) -> Self {
        *self
    }
}

impl Hasher for IntegerHash {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.write_u64(byte.into());
        }
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_u64(&mut self, word: u64) {
        let product = u128::from(self.0 ^ word) * 0x9e37_79b9_7f4a_7c15;
        self.0 = product as u64 ^ (product >> 64) as u64;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strided_block_numbers_spread_over_the_buckets() {
        for stride in [1, 256, 65_536] {
            let bucket = |n: u32| IntegerHash(7).hash_one((1_u64, n * stride)) % 4_096;
            let used: std::collections::BTreeSet<u64> = (0..1_024).map(bucket).collect();
            assert!(used.len() > 512, "{} buckets at stride {stride}", used.len());
        }
    }
}
