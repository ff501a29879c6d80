//! The pure parts of the fragment service. See docs/internals/erasure.md.
//!
//! A *stripe* is k chunks and m parity chunks. Each of them is a *piece*, and a *fragment* is one column of all
//! stripes of a base.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `codec` | Reed-Solomon encoding and checked decoding |
//! | `gather` | which fragments to ask for a piece |
//! | `piece` | pieces, their digests and their positions in a base |
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

pub(crate) mod codec;
mod gather;
mod piece;

pub(crate) use gather::{Gather, Next, Source};
pub(crate) use piece::{Hash, Layout, Piece, blocks_extent, fragment_hash};
