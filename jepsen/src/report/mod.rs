//! Run reports: a text summary and an HTML page.

mod figures;
mod html;
mod svg;
mod tally;
mod text;

pub use html::html;
pub(crate) use tally::{DECISIONS_FILE, TALLY_FILE};
pub use tally::{Faults, Tally};
pub use text::summary;
pub(crate) use text::{blocks, changes, name, operations, version};
