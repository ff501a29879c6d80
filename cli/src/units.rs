//! Sizes and durations as people write them: "8GiB", "64MiB", "5ms", "24h".

pub use tidewater_proto::units::{BadUnit, ByteSize, Span};
