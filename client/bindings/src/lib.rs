//! The parts that the C library and the Python package share. Neither can use the client's types directly, because their
//! callers have no pattern matching, no builders and no tokio runtime, and may fork.

mod convert;
mod disk;
mod failure;
mod handle;
mod queue;
mod settings;

pub use convert::{data_ranges, label_changes, label_filter};
pub use disk::Disk;
pub use failure::Failure;
pub use handle::{Handle, check_process};
pub use queue::Queue;
pub use settings::{ConnectSettings, CreateSettings, OpenSettings, SecretSource};
