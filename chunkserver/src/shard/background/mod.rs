//! Background jobs. Each owns its state and borrows the parts of the shard that it needs for one event.

pub(super) mod pace;
pub(super) mod repair;
pub(super) mod scrub;
pub(super) mod stream;
pub(super) mod tiering;
pub(super) mod transfer;
pub(super) mod unreadable;
pub(super) mod verify;
