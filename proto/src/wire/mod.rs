//! Data-plane messages and their encoding, and conversions to and from gRPC messages.

pub mod convert;
pub mod frame;
pub mod header;
pub mod peer;
