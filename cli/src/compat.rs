//! Former names of public items, kept for code that was written against a released version.

// Enums are re-exported, because variants cannot be imported through a type alias.
#[doc(hidden)]
pub use tidewater_launcher::Daemon as Seat;

#[doc(hidden)]
#[deprecated(note = "renamed to `ScratchDir`")]
pub type Folder = tidewater_launcher::ScratchDir;
