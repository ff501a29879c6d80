//! Hashing, packing and unpacking of chunk images. These functions run on worker threads.

use bytes::Bytes;
use tidewater_proto::{
    aligned::AlignedBuf,
    checksum::zero_block_sum,
    entry::Payload,
    geometry::{BLOCK_BYTES, CHUNK_BYTES},
    rpc::PackedImage,
};

const BLOCK: usize = BLOCK_BYTES as usize;
const BLOCKS: usize = CHUNK_BYTES as usize / BLOCK;
const SUM_BYTES: usize = 8;
const ZSTD_LEVEL: i32 = 1;
/// One block in this many is test-compressed. A prime avoids sampling only one part of larger pages.
const SAMPLE_STRIDE: usize = 13;

pub(super) type Hash = [u8; 32];

/// What the sender learns about an image before offering it.
#[derive(Clone, Copy, Debug)]
pub(in crate::shard) struct Survey {
    pub(super) hash: Hash,
    pub(super) zero_bytes: u64,
    /// A sample of the other blocks shrinks by at least 3 %.
    pub(super) compressible: bool,
}

/// Covers the checksums too, because only they distinguish a lost block from a zero block.
pub(super) fn hash(image: &Payload) -> Hash {
    blake3::Hasher::new().update(&image.data).update(&image.sums).finalize().into()
}

/// The index, data and checksum of every block that unpacking cannot recreate: from the receiver's image with the
/// checksums `reference`, or else as zeroes.
fn data_blocks<'a>(
    image: &'a Payload,
    reference: Option<&'a [u8]>,
) -> impl Iterator<Item = (usize, (&'a [u8], &'a [u8]))> {
    let zero = ([0; BLOCK], zero_block_sum().to_le_bytes());
    let blocks = image.data.chunks(BLOCK).zip(image.sums.chunks(SUM_BYTES)).enumerate();
    blocks.filter(move |(index, (data, sum))| match reference {
        Some(reference) => reference.chunks(SUM_BYTES).nth(*index) != Some(sum),
        None => **sum != zero.1 || **data != zero.0,
    })
}

/// The number of bytes in which `image` differs from one with the checksums `reference`.
pub(super) fn differing_bytes(image: &Payload, reference: &[u8]) -> u64 {
    data_blocks(image, Some(reference)).count() as u64 * BLOCK_BYTES
}

fn compress(data: &[u8]) -> Option<Vec<u8>> {
    zstd::bulk::compress(data, ZSTD_LEVEL).ok().filter(|packed| packed.len() < data.len())
}

pub(super) fn survey(image: &Payload) -> Survey {
    let blocks: Vec<_> = data_blocks(image, None).map(|(_, (data, _))| data).collect();
    let sample = blocks.iter().copied().step_by(SAMPLE_STRIDE).collect::<Vec<_>>().concat();
    Survey {
        hash: hash(image),
        zero_bytes: (image.data.len() - blocks.len() * BLOCK) as u64,
        compressible: compress(&sample).is_some_and(|small| small.len() * 100 <= sample.len() * 97),
    }
}

pub(super) fn pack(image: &Payload, reference: Option<&[u8]>, compressible: bool) -> PackedImage {
    let mut present = vec![0_u8; BLOCKS / 8];
    let mut sums = Vec::new();
    let mut data = Vec::with_capacity(image.data.len());
    for (index, (block, sum)) in data_blocks(image, reference) {
        present[index / 8] |= 1 << (index % 8);
        data.extend_from_slice(block);
        sums.extend_from_slice(sum);
    }
    let small = if compressible { compress(&data) } else { None };
    PackedImage {
        present: present.into(),
        sums: sums.into(),
        compressed: small.is_some(),
        data: small.unwrap_or(data).into(),
        patches: reference.is_some(),
    }
}

/// Returns `None` if `packed` is malformed. The caller checks the result against the offered hash.
pub(super) fn unpack(packed: &PackedImage, reference: Option<&Payload>) -> Option<Payload> {
    if packed.present.len() != BLOCKS / 8 {
        return None;
    }
    let present = |index: &usize| packed.present[index / 8] & (1 << (index % 8)) != 0;
    let count = (0..BLOCKS).filter(present).count();
    let blocks: Bytes = if packed.compressed {
        zstd::bulk::decompress(&packed.data, count * BLOCK).ok()?.into()
    } else {
        packed.data.clone()
    };
    if blocks.len() != count * BLOCK || packed.sums.len() != count * SUM_BYTES {
        return None;
    }
    let mut data = AlignedBuf::zeroed(BLOCKS * BLOCK);
    let mut sums = zero_block_sum().to_le_bytes().repeat(BLOCKS);
    if packed.patches {
        let reference = reference.filter(|reference| {
            (reference.data.len(), reference.sums.len()) == (data.len(), sums.len())
        })?;
        data.copy_from_slice(&reference.data);
        sums.copy_from_slice(&reference.sums);
    }
    let included = blocks.chunks(BLOCK).zip(packed.sums.chunks(SUM_BYTES));
    for (index, (block, sum)) in (0..BLOCKS).filter(present).zip(included) {
        data[index * BLOCK..][..BLOCK].copy_from_slice(block);
        sums[index * SUM_BYTES..][..SUM_BYTES].copy_from_slice(sum);
    }
    Some(Payload { data: data.freeze(), sums: sums.into() })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use tidewater_proto::geometry::Extent;

    use super::*;

    /// Each kind is a block: 0 is zeroes, 1 repeats a byte, 2 is random and 3 is lost.
    fn image(kinds: &[u8]) -> Payload {
        let mut random = blake3::Hasher::new().update(kinds).finalize_xof();
        let mut data = vec![0; BLOCKS * BLOCK];
        for (block, kind) in data.chunks_mut(BLOCK).zip(kinds.iter().cycle()) {
            match kind {
                0 => {}
                1 => block.fill(7),
                _ => random.fill(block),
            }
        }
        let extent = Extent::new(0, CHUNK_BYTES, CHUNK_BYTES).expect("a chunk");
        let sums = Payload::new(extent, data.clone().into()).sums;
        for (block, _) in data.chunks_mut(BLOCK).zip(kinds.iter().cycle()).filter(|b| *b.1 == 3) {
            block.fill(0);
        }
        Payload { data: data.into(), sums }
    }

    #[test]
    fn a_survey_distinguishes_zeroes_random_data_and_lost_blocks() {
        let [zero, repeated, random, lost] = [0, 1, 2, 3].map(|kind| survey(&image(&[kind])));
        assert_eq!([zero, random, lost].map(|s| s.zero_bytes), [CHUNK_BYTES, 0, 0]);
        assert!(repeated.compressible && !random.compressible);
        assert_ne!(zero.hash, lost.hash);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn an_image_survives_packing_and_a_damaged_one_changes_its_hash(
            kinds in prop::collection::vec(0..4_u8, 1..9),
            reference in prop::option::of(prop::collection::vec(0..3_u8, 1..9)),
            compressible: bool,
            part in 0..3_usize,
            at: prop::sample::Index,
        ) {
            let (image, reference) = (image(&kinds), reference.map(|kinds| image(&kinds)));
            let has_lost_block = (0..BLOCKS).any(|block| image.is_lost(block));
            let reference = reference.as_ref().filter(|_| !has_lost_block);
            let mut packed = pack(&image, reference.map(|reference| &reference.sums[..]), compressible);
            prop_assert_eq!(unpack(&packed, reference), Some(image.clone()));
            let bytes = [&mut packed.present, &mut packed.sums, &mut packed.data];
            let bytes = bytes.into_iter().nth(part).expect("three parts");
            let mut damaged = bytes.to_vec();
            damaged.insert(at.index(damaged.len() + 1), 0xa5);
            *bytes = damaged.into();
            prop_assert!(unpack(&packed, reference).is_none_or(|other| hash(&other) != hash(&image)));
        }
    }
}
