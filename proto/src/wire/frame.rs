//! Encoding of data-plane messages: a [`Header`](crate::header::Header), a body, a payload.

mod decode;
mod encode;

use crate::{
    entry::Payload,
    peer::{RepairMessage, Reply, Request, Wire},
    rpc,
};
pub use decode::decode;
pub use encode::encode;

/// A corrupt or invalid frame. The receiver closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The header does not start with the magic number.
    #[error("bad magic {found:#010x}")]
    Magic {
        /// First four bytes.
        found: u32,
    },
    /// A framing version this build does not speak.
    #[error("framing version {found} is not supported")]
    Version {
        /// Version in the header.
        found: u8,
    },
    /// The header does not match its checksum.
    #[error("header checksum mismatch")]
    HeaderSum,
    /// The body does not match its checksum.
    #[error("body checksum mismatch")]
    BodySum,
    /// The body or payload exceeds its size limit.
    #[error("frame too long: body {body}, payload {payload} bytes")]
    TooLong {
        /// Bytes of body.
        body: u32,
        /// Bytes of payload.
        payload: u32,
    },
    /// Unknown kind.
    #[error("unknown frame kind {kind}")]
    Kind {
        /// The header's kind byte.
        kind: u8,
    },
    /// The fields are invalid for this kind of frame.
    #[error("malformed frame of kind {kind}")]
    Malformed {
        /// The header's kind byte.
        kind: u8,
    },
}

/// One message on the data plane.
#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    /// Handshake sent by the connecting side.
    Hello(rpc::Hello),
    /// Handshake response from the accepting side.
    Welcome(rpc::Welcome),
    /// A client request.
    Request {
        /// Correlates the reply; unique among those open on the connection.
        id: u64,
        /// The requested operation.
        request: Request<Payload>,
    },
    /// The server's reply to a client request.
    Reply {
        /// Id of the request being answered.
        id: u64,
        /// The result of the request.
        reply: Reply,
    },
    /// A replication message between replicas of a segment.
    Peer(Wire),
    /// Lease messages of many segments between one pair of servers.
    Leases(Vec<Wire>),
    /// A block repair message between replicas of a segment.
    Mend(RepairMessage),
    /// A step in the compressed or deduplicated transfer of a chunk.
    Stream(Box<rpc::StreamBody>),
    /// A migration verification message between replicas of a segment.
    Verify(Box<rpc::VerifyBody>),
    /// A primary's chunk heat, for the segment's other replicas.
    Heat(Box<rpc::HeatBody>),
    /// A request or reply about a fragment of erasure-coded data, and its block data.
    Fragment(Box<rpc::FragmentBody>, bytes::Bytes),
}

macro_rules! kinds {
    ($($name:ident = $value:literal),* $(,)?) => {
        /// Frame kind numbers. These are part of the wire format: see docs/reference/formats.md.
        mod kind { $(pub(super) const $name: u8 = $value;)* }
    };
}
kinds! {
    HELLO = 1, WELCOME = 2,
    READ = 10, WRITE = 11, ZERO = 12, COMPARE = 13, FLUSH = 14, EXTENTS = 15,
    READ_SNAPSHOT = 16, MAP_SNAPSHOT = 17, COPY_UP = 18, LOCATE = 19,
    DONE = 20, DATA = 21, DIFFERS = 22, RUNS = 23, REFUSED = 24, INHERITED = 25,
    INHERITED_EDGES = 26, PARTLY_INHERITED = 27, LOCATED = 28, VISIT_COUNTS = 29,
    APPEND = 30, APPENDED = 31, MISMATCH = 32, COMMIT = 33, QUERY = 34, ANSWER = 35, FETCH = 36,
    TAIL = 37, STALE = 38, LOST = 39, LEASE_ASK = 40, LEASE_GRANT = 41, LEASE_RETURN = 42,
    COPY_ASK = 43, COPY_CHUNK = 44, COPY_TAKEN = 45, COPY_END = 46, COPY_BEGIN = 47,
    COPY_ENDED = 48,
    LEASES = 50,
    STREAM = 55,
    MEND_ASK = 60, MEND_BLOCKS = 61, MEND_NOTHING = 62, MEND_HOLE = 63,
    VERIFY = 70,
    HEAT = 75,
    FRAGMENT = 80,
    VISITS = 90,
}

const CHANGE_ACTIVATE: u32 = 0;
const CHANGE_WRITE: u32 = 1;
const CHANGE_ZERO: u32 = 2;
const CHANGE_CODE: u32 = 3;
const CHANGE_INHERIT: u32 = 4;
const CHANGE_COPY: u32 = 5;
const FLAG: u16 = 1;
/// Bit set on a chunk index in `CopyBegin` if the transfer will send that chunk's image.
const CHUNK_FOLLOWS: u32 = 1 << 31;
/// Bytes of one lease message in a [`Frame::Leases`] body: volume, segment, kind, from, to, epoch, number.
const LEASE_BYTES: usize = 48;
