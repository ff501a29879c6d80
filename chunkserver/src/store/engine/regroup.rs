//! Finds the chunks that are not on their replica's [home device](crate::store::homes).
//!
//! Such *strays* have spilled from a full device, belong to a replica that has a new home, or date from a release that
//! had no homes.

use std::ops::Bound;

use tidewater_proto::ids::ReplicaId;

use super::Contents;
use crate::store::{Device, placement::bounded_unit};

/// The result of reviewing one replica.
#[derive(Debug)]
pub(crate) struct Review {
    pub(crate) replica: ReplicaId,
    /// Number of chunks examined.
    pub(crate) chunks: u64,
    pub(crate) strays: Vec<u32>,
}

impl Contents {
    /// Reviews the homes of the next replica that stores chunks, or returns `None` after the last one.
    pub(crate) fn review_after(&self, last: Option<ReplicaId>) -> Option<Review> {
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        let (replica, state) = self.replicas().storing(start).next()?;
        let spread = state.chunks.spread();
        self.store.review_homes(replica, &spread);
        let is_away = |id: &u16| {
            self.store.device(*id).is_some_and(|device| self.home_for(replica, device).is_some())
        };
        let away: Vec<u16> = spread.into_keys().filter(is_away).collect();
        let chunks = state.chunks.iter().take_while(|_| !away.is_empty());
        let strays =
            chunks.filter(|(_, mapped)| mapped.device.is_some_and(|id| away.contains(&id)));
        let strays = strays.map(|(chunk, _)| chunk).collect();
        Some(Review { replica, chunks: state.chunks.stored, strays })
    }

    /// The device of a stray, if its home has room for it. A move must not fill the home, because new chunks
    /// would then spill in turn.
    pub(crate) fn movable_stray(&self, replica: ReplicaId, chunk: u32) -> Option<&Device> {
        let device = self.store.device(self.device_id(replica, chunk)?)?;
        let home = self.home_for(replica, device)?;
        (home.room().0 > bounded_unit(home)).then_some(device)
    }

    /// The home to which a replica's chunks on `device` belong, if that is another device. A drain moves its own chunks.
    fn home_for(&self, replica: ReplicaId, device: &Device) -> Option<&Device> {
        let home = device.is_usable().then(|| self.store.home(replica, device.tier))??;
        (home.id != device.id).then_some(home)
    }
}
