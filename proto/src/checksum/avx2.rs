//! XXH3-64 of one 4 KiB block with AVX2, for the default secret and seed.
//!
//! `xxhash_rust` selects its instructions at compile time, so a portable build gets only SSE2. Every payload block
//! is hashed by the client and by each replica, which makes this the largest user-space cost of large requests.

use std::arch::x86_64::{
    __m256i, _mm256_add_epi64, _mm256_loadu_si256, _mm256_mul_epu32, _mm256_set1_epi64x,
    _mm256_shuffle_epi32, _mm256_slli_epi64, _mm256_srli_epi64, _mm256_xor_si256,
};

/// Length of the input.
pub(super) const BYTES: usize = 4096;
const STRIPE_BYTES: usize = 64;
/// Stripes between two scrambles of the accumulators.
const STRIPES_PER_ROUND: usize = 16;
/// Offsets into the secret, as the algorithm specifies them.
const SCRAMBLE_AT: usize = 128;
const LAST_STRIPE_AT: usize = 121;
const MERGE_AT: usize = 11;

const PRIME32_1: u32 = 0x9e37_79b1;
const PRIME64_1: u64 = 0x9e37_79b1_85eb_ca87;
const AVALANCHE: u64 = 0x1656_6791_9e37_79f9;
const INITIAL: [u64; 8] = [
    0xc2b2_ae3d,
    PRIME64_1,
    0xc2b2_ae3d_27d4_eb4f,
    0x1656_67b1_9e37_79f9,
    0x85eb_ca77_c2b2_ae63,
    0x85eb_ca77,
    0x27d4_eb2f_1656_67c5,
    PRIME32_1 as u64,
];
/// The algorithm's default secret.
static SECRET: [u8; 192] = *b"\
    \xb8\xfe\x6c\x39\x23\xa4\x4b\xbe\x7c\x01\x81\x2c\xf7\x21\xad\x1c\xde\xd4\x6d\xe9\x83\x90\x97\xdb\
    \x72\x40\xa4\xa4\xb7\xb3\x67\x1f\xcb\x79\xe6\x4e\xcc\xc0\xe5\x78\x82\x5a\xd0\x7d\xcc\xff\x72\x21\
    \xb8\x08\x46\x74\xf7\x43\x24\x8e\xe0\x35\x90\xe6\x81\x3a\x26\x4c\x3c\x28\x52\xbb\x91\xc3\x00\xcb\
    \x88\xd0\x65\x8b\x1b\x53\x2e\xa3\x71\x64\x48\x97\xa2\x0d\xf9\x4e\x38\x19\xef\x46\xa9\xde\xac\xd8\
    \xa8\xfa\x76\x3f\xe3\x9c\x34\x3f\xf9\xdc\xbb\xc7\xc7\x0b\x4f\x1d\x8a\x51\xe0\x4b\xcd\xb4\x59\x31\
    \xc8\x9f\x7e\xc9\xd9\x78\x73\x64\xea\xc5\xac\x83\x34\xd3\xeb\xc3\xc5\x81\xa0\xff\xfa\x13\x63\xeb\
    \x17\x0d\xdd\x51\xb7\xf0\xda\x49\xd3\x16\x55\x26\x29\xd4\x68\x9e\x2b\x16\xbe\x58\x7d\x47\xa1\xfc\
    \x8f\xf8\xb8\xd1\x7a\xd0\x31\xce\x45\xcb\x3a\x8f\x95\x16\x04\x28\xaf\xd7\xfb\xca\xbb\x4b\x40\x7e";

/// Eight 64-bit accumulators.
type Lanes = [__m256i; 2];

#[target_feature(enable = "avx2")]
pub(super) fn sum(block: &[u8; BYTES]) -> u64 {
    // SAFETY: both types are 64 bytes of plain integers.
    let mut lanes = unsafe { std::mem::transmute::<[u64; 8], Lanes>(INITIAL) };
    let (rounds, last_round) = block.split_at(BYTES - STRIPES_PER_ROUND * STRIPE_BYTES);
    for round in rounds.chunks_exact(STRIPES_PER_ROUND * STRIPE_BYTES) {
        accumulate(&mut lanes, round, &SECRET);
        scramble(&mut lanes);
    }
    let (stripes, last_stripe) = last_round.split_at(last_round.len() - STRIPE_BYTES);
    accumulate(&mut lanes, stripes, &SECRET);
    accumulate(&mut lanes, last_stripe, &SECRET[LAST_STRIPE_AT..]);
    // SAFETY: as above.
    merge(unsafe { std::mem::transmute::<Lanes, [u64; 8]>(lanes) })
}

#[inline]
#[target_feature(enable = "avx2")]
fn load(bytes: &[u8], at: usize) -> __m256i {
    let bytes = &bytes[at..at + size_of::<__m256i>()];
    // SAFETY: the slice is exactly 32 bytes long, and `loadu` accepts unaligned pointers.
    unsafe { _mm256_loadu_si256(bytes.as_ptr().cast()) }
}

/// Adds each stripe, keyed by a window of `secret` that advances by eight bytes per stripe.
#[inline]
#[target_feature(enable = "avx2")]
fn accumulate(lanes: &mut Lanes, stripes: &[u8], secret: &[u8]) {
    for (n, stripe) in stripes.chunks_exact(STRIPE_BYTES).enumerate() {
        for (half, lane) in lanes.iter_mut().enumerate() {
            let data = load(stripe, 32 * half);
            let keyed = _mm256_xor_si256(data, load(secret, 8 * n + 32 * half));
            let product = _mm256_mul_epu32(keyed, _mm256_srli_epi64::<32>(keyed));
            let swapped = _mm256_shuffle_epi32::<0b01_00_11_10>(data);
            *lane = _mm256_add_epi64(*lane, _mm256_add_epi64(product, swapped));
        }
    }
}

#[inline]
#[target_feature(enable = "avx2")]
fn scramble(lanes: &mut Lanes) {
    let prime = _mm256_set1_epi64x(PRIME32_1.into());
    for (half, lane) in lanes.iter_mut().enumerate() {
        let mixed = _mm256_xor_si256(*lane, _mm256_srli_epi64::<47>(*lane));
        let keyed = _mm256_xor_si256(mixed, load(&SECRET, SCRAMBLE_AT + 32 * half));
        // AVX2 has no 64-bit multiplication, so the two halves of each word are multiplied separately.
        let high = _mm256_mul_epu32(_mm256_srli_epi64::<32>(keyed), prime);
        *lane = _mm256_add_epi64(_mm256_mul_epu32(keyed, prime), _mm256_slli_epi64::<32>(high));
    }
}

fn merge(words: [u64; 8]) -> u64 {
    let (keys, _) = SECRET[MERGE_AT..].as_chunks::<8>();
    let keyed = |i: usize| u128::from(words[i] ^ u64::from_le_bytes(keys[i]));
    let mut sum = (BYTES as u64).wrapping_mul(PRIME64_1);
    for i in [0, 2, 4, 6] {
        let product = keyed(i) * keyed(i + 1);
        sum = sum.wrapping_add(product as u64 ^ (product >> 64) as u64);
    }
    sum = (sum ^ (sum >> 37)).wrapping_mul(AVALANCHE);
    sum ^ (sum >> 32)
}
