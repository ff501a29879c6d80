//! Former names of public items, and other support for released programs and servers.

pub(crate) mod reasons;

// Enums are re-exported, because variants cannot be imported through a type alias.
#[doc(hidden)]
pub use crate::peer::RepairBody as MendMessage;

#[doc(hidden)]
#[deprecated(note = "renamed to `RepairMessage`")]
pub type Mend = crate::peer::RepairMessage;

#[doc(hidden)]
#[deprecated(note = "renamed to `CallTimeouts`")]
pub type Patience = crate::meta_client::CallTimeouts;

#[doc(hidden)]
#[deprecated(note = "renamed to `repair`")]
pub fn mend(dir: &std::path::Path) -> std::io::Result<()> {
    crate::rocks_log::repair(dir)
}
