//! Reed-Solomon coding over GF(2^8). The block checksums are coded along with the data, so that a decoded piece can
//! be checked against its original checksums: the code itself detects no corruption.

use bytes::Bytes;
use reed_solomon_erasure::{Field, ReedSolomon, galois_8};
use tidewater_proto::{aligned::AlignedBuf, entry::Payload, geometry::BLOCK_BYTES};

use super::{Layout, Piece, blocks_extent};

/// The field of [`galois_8`] without its C routines, which are compiled for Haswell on x86-64.
struct Portable;

impl Field for Portable {
    const ORDER: usize = 256;
    type Elem = u8;

    fn add(a: u8, b: u8) -> u8 {
        galois_8::add(a, b)
    }

    fn mul(a: u8, b: u8) -> u8 {
        galois_8::mul(a, b)
    }

    fn div(a: u8, b: u8) -> u8 {
        galois_8::div(a, b)
    }

    fn exp(a: u8, n: usize) -> u8 {
        galois_8::exp(a, n)
    }

    fn zero() -> u8 {
        0
    }

    fn one() -> u8 {
        1
    }

    fn nth_internal(n: usize) -> u8 {
        n as u8
    }
}

/// Whether the CPU has every instruction that the compiler may have used in the library's C routines.
#[cfg(target_arch = "x86_64")]
fn has_simd() -> bool {
    is_x86_feature_detected!("avx2")
        && is_x86_feature_detected!("bmi1")
        && is_x86_feature_detected!("bmi2")
        && is_x86_feature_detected!("fma")
        && is_x86_feature_detected!("lzcnt")
        && is_x86_feature_detected!("movbe")
}

/// Elsewhere the library uses only the architecture's baseline instructions.
#[cfg(not(target_arch = "x86_64"))]
fn has_simd() -> bool {
    true
}

/// Computes the parity pieces of a stripe from its k data pieces, which must have equal lengths.
pub(crate) fn encode(layout: Layout, data: &[Piece]) -> Vec<Piece> {
    if has_simd() {
        encode_in::<galois_8::Field>(layout, data)
    } else {
        encode_in::<Portable>(layout, data)
    }
}

/// Computes the piece in `column` from k intact pieces of equal length, given in ascending column order. Returns
/// `None` if a data piece does not match its original checksums. Only the fragment's hash can verify parity.
pub(crate) fn decode(layout: Layout, column: usize, from: &[(usize, Piece)]) -> Option<Piece> {
    if has_simd() {
        decode_in::<galois_8::Field>(layout, column, from)
    } else {
        decode_in::<Portable>(layout, column, from)
    }
}

fn encode_in<F: Field<Elem = u8>>(layout: Layout, data: &[Piece]) -> Vec<Piece> {
    let rows = coefficients::<F>(layout, 0..layout.data).expect("the scheme has been validated");
    let data: Vec<_> = data.iter().collect();
    rows[layout.data..].iter().map(|row| combine::<F>(row, &data)).collect()
}

fn decode_in<F: Field<Elem = u8>>(
    layout: Layout,
    column: usize,
    from: &[(usize, Piece)],
) -> Option<Piece> {
    let rows = coefficients::<F>(layout, from.iter().map(|(column, _)| *column))?;
    let pieces: Vec<_> = from.iter().map(|(_, piece)| piece).collect();
    let piece = combine::<F>(&rows[column], &pieces);
    (column >= layout.data || piece.checks == piece.image.sums).then_some(piece)
}

/// Expresses every column as a linear combination of the k `known` columns, by reconstructing from unit vectors.
/// Reconstructing the pieces themselves would copy the inputs and compute columns that nobody wants.
fn coefficients<F: Field<Elem = u8>>(
    layout: Layout,
    known: impl Iterator<Item = usize>,
) -> Option<Vec<Vec<u8>>> {
    let mut rows: Vec<Option<Vec<u8>>> = vec![None; layout.columns()];
    for (position, column) in known.enumerate() {
        rows[column] = Some((0..layout.data).map(|i| u8::from(i == position)).collect());
    }
    ReedSolomon::<F>::new(layout.data, layout.parity).ok()?.reconstruct(&mut rows).ok()?;
    rows.into_iter().collect()
}

fn combine<F: Field<Elem = u8>>(row: &[u8], pieces: &[&Piece]) -> Piece {
    let mut data = AlignedBuf::stale(pieces[0].image.data.len());
    let mut checks = vec![0; pieces[0].checks.len()];
    for (position, (&factor, piece)) in row.iter().zip(pieces).enumerate() {
        let multiply = if position == 0 { F::mul_slice } else { F::mul_slice_add };
        multiply(factor, &piece.image.data, &mut data);
        multiply(factor, &piece.checks, &mut checks);
    }
    let blocks = (data.len() as u64 / BLOCK_BYTES) as u32;
    let extent = blocks_extent(0, 0..blocks).expect("a piece is at most a chunk");
    Piece { image: Payload::new(extent, data.freeze()), checks: Bytes::from(checks) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FOUR_TWO: Layout = Layout { data: 4, parity: 2, chunks: 4 };

    fn piece(seed: u64, blocks: u32) -> Piece {
        let mut data = vec![0; blocks as usize * BLOCK_BYTES as usize];
        blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut data);
        Piece::data(Payload::new(blocks_extent(0, 0..blocks).expect("valid"), data.into()))
    }

    fn stripe(layout: Layout, seed: u64, blocks: u32) -> Vec<Piece> {
        let mut all: Vec<_> = (0..layout.data as u64).map(|i| piece(seed ^ i, blocks)).collect();
        all.extend(encode(layout, &all));
        all
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn any_k_columns_give_every_column_with_and_without_simd(
            data in 1..9_usize, parity in 1..5_usize, blocks in 1..4_u32, seed: u64,
            order in Just((0..13_usize).collect::<Vec<_>>()).prop_shuffle(),
        ) {
            let layout = Layout { data, parity, chunks: data };
            let all = stripe(layout, seed, blocks);
            prop_assert_eq!(&encode_in::<Portable>(layout, &all[..data])[..], &all[data..]);
            let mut known: Vec<_> = order.into_iter().filter(|c| *c < all.len()).take(data).collect();
            known.sort_unstable();
            let from: Vec<_> = known.into_iter().map(|c| (c, all[c].clone())).collect();
            for (column, expected) in all.iter().enumerate() {
                prop_assert_eq!(decode(layout, column, &from), Some(expected.clone()));
                prop_assert_eq!(decode_in::<Portable>(layout, column, &from), Some(expected.clone()));
            }
        }
    }

    #[test]
    fn a_wrong_piece_with_valid_checksums_fails_the_decode() {
        let all = stripe(FOUR_TWO, 16, 2);
        let other = stripe(FOUR_TWO, 32, 2);
        for (wrong, foreign) in other.into_iter().enumerate().take(5).skip(1) {
            for substitute in [foreign, Piece::zeroes(2)] {
                let pick = |c: usize| (c, if c == wrong { &substitute } else { &all[c] }.clone());
                let from: Vec<_> = (1..5).map(pick).collect();
                assert_eq!(decode(FOUR_TWO, 0, &from), None, "column {wrong}");
            }
        }
    }

    /// Stored parity must stay decodable if the library changes its matrix.
    #[test]
    fn the_parity_matrix_of_four_plus_two_is_fixed() {
        let rows = coefficients::<Portable>(FOUR_TWO, 0..4).expect("valid");
        assert_eq!(rows[4..], [[27, 28, 18, 20], [28, 27, 20, 18]]);
    }
}
