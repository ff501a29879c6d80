//! Updates standbys from a repository: finds the backup to apply next, and writes the chunks in which it differs from the
//! standby. Nothing here writes to the repository or takes a lock.

mod apply;
mod contents;
mod plan;
mod position;
mod sources;
mod targets;

pub use apply::{Member, Update, Updated, apply, close, source_key, source_of};
pub use contents::{Contents, Delta, Known};
pub use plan::{PLACEHOLDER, Scope, UpdatePlan, plan, problem, report};
pub use position::Position;
pub use sources::{SourceKey, Sources};
pub use targets::Targets;
