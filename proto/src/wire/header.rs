//! The fixed header of every data-plane frame.

use zerocopy::{
    FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned,
    little_endian::{U16, U32, U64},
};

use crate::{checksum, frame::FrameError};

/// Bytes of an encoded [`Header`].
pub const HEADER_BYTES: usize = 160;
/// Magic number that starts every frame.
pub const MAGIC: u32 = u32::from_le_bytes(*b"TWF1");
/// Framing version this build speaks.
pub const VERSION: u8 = 1;
/// Mask of mandatory feature bits. A receiver refuses a connection with unknown bits in this mask, and
/// ignores unknown bits outside it.
pub const FEATURES_REQUIRED: u64 = 0xffff_ffff;
/// Feature bit that marks the second connection between two shards, which carries replica transfers.
pub const FEATURE_BULK: u64 = 1;
/// Optional feature bit by which a server announces that it decodes `Locate` requests.
pub const FEATURE_LOCATE: u64 = 1 << 32;
/// Maximum body size. Bodies hold metadata such as routes, deduplication tables and checksums.
pub const BODY_BYTES_MAX: u32 = 4 << 20;
/// Largest payload: a chunk.
pub const PAYLOAD_BYTES_MAX: u32 = 1 << 20;

/// A little-endian frame header of [`HEADER_BYTES`] bytes, followed on the wire by the body and the payload.
/// Unused fields are zero; docs/reference/formats.md lists the fields that each kind uses.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    FromBytes,
    IntoBytes,
    Immutable,
    KnownLayout,
    Unaligned,
)]
#[repr(C)]
pub struct Header {
    /// Always [`MAGIC`].
    pub magic: U32,
    /// Framing version; see [`VERSION`].
    pub version: u8,
    /// Message type, one of the constants in `frame::kind`.
    pub kind: u8,
    /// Bit 0 depends on the kind: for example, discard on a zero request, or image present on a chunk
    /// transfer.
    pub flags: U16,
    /// Bytes of body.
    pub body_len: U32,
    /// Bytes of payload.
    pub payload_len: U32,
    /// Request id, lease number or transfer id, depending on the kind.
    pub request: U64,
    /// Volume of the segment.
    pub volume: U64,
    /// Segment within the volume.
    pub segment: U32,
    /// Refusal code, chunk number, or kind of an entry's change.
    pub code: U32,
    /// First byte of the extent, within the segment.
    pub offset: U32,
    /// Bytes of the extent.
    pub len: U32,
    /// Epoch of the sender.
    pub epoch: U64,
    /// Fencing token.
    pub token: U64,
    /// Session of the operation.
    pub session: U64,
    /// Operation number within the session.
    pub number: U64,
    /// The session's lowest outstanding operation number.
    pub lowest_open: U64,
    /// Sending replica.
    pub from: U64,
    /// Destination replica.
    pub to: U64,
    /// Epoch of the log position that the frame refers to.
    pub position_epoch: U64,
    /// Sequence number that goes with `position_epoch`.
    pub position: U64,
    /// Epoch of the entry before, or of a second position.
    pub previous_epoch: U64,
    /// Sequence number that goes with `previous_epoch`.
    pub previous: U64,
    /// Commit point.
    pub commit: U64,
    /// xxh3-64 of the body. The payload has its checksums in the body.
    pub body_sum: U64,
    /// xxh3-64 of the header's bytes before this field.
    pub header_sum: U64,
}

const _: () = assert!(size_of::<Header>() == HEADER_BYTES);

impl Header {
    /// Fills in the magic, version and checksum, and returns the encoded header.
    #[must_use]
    pub fn seal(mut self) -> [u8; HEADER_BYTES] {
        self.magic = MAGIC.into();
        self.version = VERSION;
        self.header_sum = 0.into();
        let sum = checksum::sum(&self.as_bytes()[..HEADER_BYTES - 8]);
        self.header_sum = sum.into();
        zerocopy::transmute!(self)
    }

    /// Checks magic, version, checksum and bounds.
    ///
    /// # Errors
    ///
    /// Returns the first failed check. The rest of the stream cannot be trusted after an error.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let header: Self = zerocopy::transmute!(*bytes);
        if header.magic.get() != MAGIC {
            return Err(FrameError::Magic { found: header.magic.get() });
        }
        if header.version != VERSION {
            return Err(FrameError::Version { found: header.version });
        }
        if header.header_sum.get() != checksum::sum(&bytes[..HEADER_BYTES - 8]) {
            return Err(FrameError::HeaderSum);
        }
        let body = header.body_len.get();
        let payload = header.payload_len.get();
        if body > BODY_BYTES_MAX || payload > PAYLOAD_BYTES_MAX {
            return Err(FrameError::TooLong { body, payload });
        }
        Ok(header)
    }
}
