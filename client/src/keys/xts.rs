//! AES-256-XTS on 512-byte sectors, with the sector number as the tweak: dm-crypt's `aes-xts-plain64`.
//!
//! A stored sector of zeroes reads as zeroes, so that holes, discards and backups need no key. Written zeroes are
//! encrypted like any other data.

use std::array;

use aes::{
    Aes256, Block,
    cipher::{BlockCipherDecrypt as _, BlockCipherEncrypt as _, KeyInit as _},
};
use tidewater_proto::geometry::SECTOR_BYTES;

const SECTOR: usize = SECTOR_BYTES as usize;
const SECTOR_BLOCKS: usize = SECTOR / 16;
/// Sectors per call into the cipher: enough to fill its pipeline, while data and tweaks stay in the L1 cache.
const BATCH_SECTORS: usize = 8;
static ZEROES: [u8; SECTOR] = [0; SECTOR];

pub(crate) struct Xts {
    data: Aes256,
    tweak: Aes256,
}

/// Multiplies by x in GF(2^128), without a branch on the secret value.
fn double(tweak: u128) -> u128 {
    (tweak << 1) ^ ((tweak.cast_signed() >> 127).cast_unsigned() & 0x87)
}

impl Xts {
    pub(super) fn new(data_key: &[u8; 32], tweak_key: &[u8; 32]) -> Self {
        Self { data: Aes256::new(data_key.into()), tweak: Aes256::new(tweak_key.into()) }
    }

    /// Encrypts whole sectors that start at the byte `offset` of the volume.
    pub(crate) fn encrypt(&self, offset: u64, plain: &[u8]) -> Vec<u8> {
        self.transform(offset, plain, |blocks| self.data.encrypt_blocks(blocks))
    }

    /// The inverse of [`encrypt`](Self::encrypt), except that a sector of zeroes stays zero.
    pub(crate) fn decrypt(&self, offset: u64, stored: &[u8]) -> Vec<u8> {
        let sectors = stored.as_chunks::<SECTOR>().0;
        // Compare the first 8 bytes first, because they rule out nearly every sector that is not zero.
        let is_zero = |sector: &[u8; SECTOR]| sector[..8] == [0; 8] && *sector == ZEROES;
        if sectors.iter().all(is_zero) {
            return vec![0; stored.len()];
        }
        let mut plain = self.transform(offset, stored, |blocks| self.data.decrypt_blocks(blocks));
        for (sector, out) in sectors.iter().zip(plain.as_chunks_mut::<SECTOR>().0) {
            if is_zero(sector) {
                out.fill(0);
            }
        }
        plain
    }

    fn transform(&self, offset: u64, input: &[u8], cipher: impl Fn(&mut [Block])) -> Vec<u8> {
        assert!(
            offset.is_multiple_of(SECTOR_BYTES) && input.len().is_multiple_of(SECTOR),
            "XTS takes whole sectors"
        );
        let mut output = Vec::with_capacity(input.len());
        let mut tweaks = [[[0_u8; 16]; SECTOR_BLOCKS]; BATCH_SECTORS];
        let firsts = (offset / SECTOR_BYTES..).step_by(BATCH_SECTORS);
        for (batch, first) in input.chunks(BATCH_SECTORS * SECTOR).zip(firsts) {
            let mut seeds: [Block; BATCH_SECTORS] =
                array::from_fn(|i| u128::from(first + i as u64).to_le_bytes().into());
            self.tweak.encrypt_blocks(&mut seeds);
            for (row, seed) in tweaks.iter_mut().zip(seeds) {
                let mut tweak = u128::from_le_bytes(seed.0);
                for entry in row {
                    *entry = tweak.to_le_bytes();
                    tweak = double(tweak);
                }
            }
            let start = output.len();
            let mask = tweaks.as_flattened().as_flattened();
            output.extend(batch.iter().zip(mask).map(|(byte, mask)| byte ^ mask));
            let masked = &mut output[start..];
            cipher(Block::slice_as_chunks_mut(masked).0);
            masked.iter_mut().zip(mask).for_each(|(byte, mask)| *byte ^= mask);
        }
        output
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use xts_mode::{Xts128, get_tweak_default};

    use super::*;

    /// Vectors 10 to 14 of IEEE 1619-2007: the sector number, and the start of the ciphertext.
    #[test]
    fn the_published_vectors_match() {
        let key = |digits| <[u8; 32]>::try_from(hex::decode(digits).unwrap()).unwrap();
        let xts = Xts::new(
            &key("2718281828459045235360287471352662497757247093699959574966967627"),
            &key("3141592653589793238462643383279502884197169399375105820974944592"),
        );
        let plain: Vec<u8> = (0..=255).chain(0..=255).collect();
        for (sector, start) in [
            (0xff, "1c3b3a102f770386e4836c99e370cf9bea00803f5e482357a4ae12d414a3e63b"),
            (0xffff, "77a31251618a15e6b92d1d66dffe7b50"),
            (0xff_ffff, "e387aaa58ba483afa7e8eb469778317e"),
            (0xffff_ffff, "bf53d2dade78e822a4d949a9bc6766b0"),
            (0xff_ffff_ffff, "64497e5a831e4a932c09be3e5393376d"),
        ] {
            let stored = xts.encrypt(sector * SECTOR_BYTES, &plain);
            assert!(stored.starts_with(&hex::decode(start).unwrap()), "sector {sector:x}");
            assert_eq!(xts.decrypt(sector * SECTOR_BYTES, &stored), plain);
        }
        let stored = xts.encrypt(0xff * SECTOR_BYTES, &plain);
        assert!(stored.ends_with(&hex::decode("c4f36ffda9fcea70b9c6e693e148c151").unwrap()));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn another_implementation_agrees_and_only_stored_zeroes_read_as_zeroes(
            keys: [[u8; 32]; 2], first in 0..1_u64 << 37, fills in vec(0..3_u8, 1..20), hole: prop::sample::Index,
        ) {
            let (xts, offset) = (Xts::new(&keys[0], &keys[1]), first * SECTOR_BYTES);
            let sector = |&fill: &u8| (0..SECTOR).map(move |at| fill.wrapping_mul(at as u8));
            let mut plain: Vec<u8> = fills.iter().flat_map(sector).collect();
            let mut expected = plain.clone();
            let [data, tweak] = keys.map(|key| Aes256::new(&key.into()));
            Xts128::new(data, tweak).encrypt_area(&mut expected, SECTOR, first.into(), get_tweak_default);
            let mut stored = xts.encrypt(offset, &plain);
            prop_assert_eq!(&stored, &expected);
            prop_assert_eq!(&xts.decrypt(offset, &stored), &plain);

            let hole = hole.index(fills.len()) * SECTOR;
            stored[hole..hole + SECTOR].fill(0);
            plain[hole..hole + SECTOR].fill(0);
            prop_assert_eq!(xts.decrypt(offset, &stored), plain);
        }
    }
}
