//! What a standby needs from a repository: the backup to apply next, and the chunks in which that differs from the
//! standby. Nothing here writes to the repository or takes a lock.

mod contents;
mod position;
mod sources;
mod targets;

pub use contents::{Contents, Delta, Known};
pub use position::Position;
pub use sources::{SourceKey, Sources};
pub use targets::Targets;
