//! The exports, independent of any protocol.
//!
//! An [`Export`] runs I/O on its own event loop. On the main loop, an [`ExportHandle`] represents it, the [`Manager`]
//! decides when it is attached and closed, and the [`Catalog`] offers it to clients.

mod attached;
mod catalog;
mod embedded;
mod export;
mod handle;
mod leftover;
mod loops;
mod manager;
mod range_lock;
mod tasks;
mod wanted;

pub use self::export::Export;
pub(crate) use self::{
    catalog::Catalog, handle::ExportHandle, loops::Loops, manager::Manager, tasks::Tasks,
};
