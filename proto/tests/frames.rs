//! Data-plane frame tests: round trips, corruption detection and wire-format stability.

mod samples;

use bytes::Bytes;
use proptest::prelude::*;
use tidewater_proto::{
    entry::{Change, Entry, Payload},
    frame::{self, Frame, FrameError},
    geometry::Extent,
    header::{HEADER_BYTES, Header},
    ids::{BaseId, CopyId, Position, ReplicaId, SegmentId, Token, VolumeId},
    peer::{Action, Envelope, FromPrimary, Past, Request},
};

use self::samples::{encode, extent, one_of_each, payload, request};

fn decode(bytes: &[u8]) -> Result<Frame, FrameError> {
    let header = Header::parse(bytes[..HEADER_BYTES].try_into().expect("a header"))?;
    let body_end = HEADER_BYTES + header.body_len.get() as usize;
    let body = Bytes::copy_from_slice(&bytes[HEADER_BYTES..body_end]);
    frame::decode(&header, body, Bytes::copy_from_slice(&bytes[body_end..]))
}

proptest! {
    #[test]
    fn encoded_frames_round_trip(offset in 0_u64..4_000, sectors in 1_u64..64) {
        for frame in one_of_each(extent(offset, sectors)) {
            prop_assert_eq!(decode(&encode(&frame)), Ok(frame));
        }
    }

    /// A flipped bit in header or body is an error, never another frame; one in the payload is found by
    /// its checksum.
    #[test]
    fn a_flipped_bit_is_found(at in 0_usize..(HEADER_BYTES + 16 + 8192), bit in 0_u8..8) {
        let x = extent(0, 16);
        let frame = request(Action::Write { extent: x, data: payload(x) });
        let mut bytes = encode(&frame);
        bytes[at] ^= 1 << bit;
        match decode(&bytes) {
            Err(_) => prop_assert!(at < HEADER_BYTES + 16),
            Ok(Frame::Request { request: Request { action: Action::Write { data, .. }, .. }, .. }) => {
                prop_assert!(at >= HEADER_BYTES + 16);
                prop_assert!(data.verify(x).is_err());
            }
            Ok(other) => prop_assert!(false, "another frame: {other:?}"),
        }
    }

    #[test]
    fn arbitrary_bytes_never_panic_the_decoder(bytes in proptest::collection::vec(any::<u8>(), 160..400), kind: u8) {
        let header = Header { kind, body_len: 40.into(), ..Header::default() }.seal();
        let header = Header::parse(&header).expect("sealed");
        let body = Bytes::copy_from_slice(&bytes[..40]);
        let sum = tidewater_proto::checksum::sum(&body);
        let header = Header { body_sum: sum.into(), ..header };
        // Whatever the body says, the answer is a frame or an error.
        drop(frame::decode(&header, body, Bytes::copy_from_slice(&bytes[40..])));
    }
}

#[test]
fn code_entries_and_coded_maps_round_trip_and_cover_only_whole_chunks() {
    let position = Position::default();
    let base = BaseId(7);
    let peer = |message: FromPrimary<Payload>| {
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        let message = message.into();
        let segment = SegmentId { volume: VolumeId(1), index: 0 };
        Frame::Peer(Envelope { segment, from, to, epoch: position.epoch, message })
    };
    let append = |offset, len| {
        let change = Change::Code { extent: Extent::stored(offset, len).expect("valid"), base };
        let entry = Entry { position, token: Token(1), op: None, lowest_open: 0, change };
        let commit = position.sequence;
        let copy = CopyId::NONE;
        peer(FromPrimary::Append { previous: position, entry, commit, copy })
    };
    let mut applied = Past::default();
    let extent = Extent::stored(1 << 20, 2 << 20).expect("valid");
    applied.coded.apply(&Change::<Payload>::Code { extent, base });
    let end = peer(FromPrimary::CopyEnd { copy: CopyId(1), at: position, applied });
    for frame in [append(1 << 20, 2 << 20), append(0, 1 << 30), end] {
        assert_eq!(decode(&encode(&frame)), Ok(frame));
    }
    for frame in [append(0, 4096), append(512, 1 << 20), append(1 << 30, 1 << 20)] {
        assert!(matches!(decode(&encode(&frame)), Err(FrameError::Malformed { .. })), "{frame:?}");
    }
}

#[test]
fn a_copy_entry_goes_from_a_live_chunk_to_the_snapshot_area() {
    for (from, to) in [(0, 1), (1_024, 1_025), (u32::MAX, 1_025)] {
        let decoded = decode(&encode(&samples::copy_entry(from, to)));
        assert!(matches!(decoded, Err(FrameError::Malformed { .. })), "{decoded:?}");
    }
}

#[test]
fn a_client_cannot_request_a_copy() {
    let frame = request(Action::Copy { from: 0, to: 1_025 });
    assert!(matches!(decode(&encode(&frame)), Err(FrameError::Kind { .. })));
}

/// Golden sums of one frame of each kind: a change here is a change of the wire format and needs a new
/// version.
#[test]
fn the_bytes_of_every_frame_are_pinned() {
    let frames = one_of_each(extent(3, 20));
    let pinned = |frames: &[Frame]| {
        let all: Vec<u8> = frames.iter().flat_map(encode).collect();
        (frames.len(), all.len(), tidewater_proto::checksum::sum(&all))
    };
    assert_eq!(pinned(&frames[..BEFORE_ROOM.0]), BEFORE_ROOM, "frames without space credits");
    assert_eq!(pinned(&frames[..BEFORE_REPAIR.0]), BEFORE_REPAIR, "frames without block repair");
    assert_eq!(pinned(&frames[..BEFORE_COPIES.0]), BEFORE_COPIES, "frames without transfer ids");
    assert_eq!(pinned(&frames[..BEFORE_GAPS.0]), BEFORE_GAPS, "transfers without log gaps");
    assert_eq!(pinned(&frames[..BEFORE_EPOCHS.0]), BEFORE_EPOCHS, "transfers without epochs");
    assert_eq!(pinned(&frames[..BEFORE_HOLES.0]), BEFORE_HOLES, "repair without holes");
    assert_eq!(pinned(&frames[..BEFORE_PARTS.0]), BEFORE_PARTS, "frames without partial loss");
    assert_eq!(pinned(&frames[..GOLDEN.0]), GOLDEN, "frames without snapshots");
}

const BEFORE_ROOM: (usize, usize, u64) = (42, 1_096_486, 5_515_222_704_461_715_928);
const BEFORE_REPAIR: (usize, usize, u64) = (46, 1_097_138, 13_910_494_703_788_815_077);
const BEFORE_COPIES: (usize, usize, u64) = (50, 1_105_986, 17_691_876_017_675_867_981);
const BEFORE_GAPS: (usize, usize, u64) = (59, 1_107_430, 15_788_918_238_706_812_017);
const BEFORE_EPOCHS: (usize, usize, u64) = (60, 1_107_590, 12_075_475_831_796_781_046);
const BEFORE_HOLES: (usize, usize, u64) = (61, 1_107_758, 12_741_187_626_438_229_362);
const BEFORE_PARTS: (usize, usize, u64) = (62, 1_107_918, 16_168_132_723_540_066_506);
const GOLDEN: (usize, usize, u64) = (64, 1_108_254, 15_411_793_156_895_727_515);
