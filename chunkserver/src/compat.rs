//! Former names of public items, kept for code that was written against a released version.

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
