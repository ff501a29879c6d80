//! Former names of public items, kept for code that was written against a released version.

mod shard_store;

// Enums are re-exported, because variants cannot be imported through a type alias.
#[doc(hidden)]
pub use crate::store::Execution as Crew;
#[doc(hidden)]
pub use crate::store::Salvage as Rest;

#[doc(hidden)]
#[deprecated(note = "renamed to `Backends`")]
pub type Ground = crate::store::Backends;

#[doc(hidden)]
#[deprecated(note = "renamed to `RepairOutcome`")]
pub type Mended = crate::store::RepairOutcome;

impl crate::store::ShardStore {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `is_scattered`")]
    pub fn is_strewn(&self) -> bool {
        self.is_scattered()
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `repair_blocks`")]
    pub fn mend(
        &mut self,
        replica: tidewater_proto::ids::ReplicaId,
        extent: tidewater_proto::geometry::Extent,
        image: tidewater_proto::entry::Payload,
        of: Option<tidewater_proto::ids::Sequence>,
        tag: u64,
    ) {
        self.repair_blocks(replica, extent, image, of, tag);
    }
}

/// The work that moves compete with.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Pressure {
    /// Nothing.
    Idle,
    /// Client I/O.
    Clients,
    /// Client I/O with deep queues.
    Saturated,
    /// A rebuild or a migration.
    Rebuild,
}

impl Pressure {
    /// The part of `limit` that moves may use.
    pub fn rate(self, limit: u64) -> u64 {
        match self {
            Self::Idle => limit,
            Self::Clients => limit / 2,
            Self::Saturated => limit / 8,
            Self::Rebuild => limit / 16,
        }
    }
}
