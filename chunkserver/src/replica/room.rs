//! The mark on a [`Room`] by which a server states that it is far from full.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use tidewater_proto::peer::Room;

/// A marked room has `01` in its two highest bits, which no window and no constant of [`Room`] has.
const AMPLE: u32 = 1 << 30;
const WINDOW_MASK: u32 = AMPLE - 1;

/// Returns `room` with the mark.
pub(crate) fn ample(room: Room) -> Room {
    assert!(!room.is_low(), "a server that refuses new chunks has no ample room");
    Room(AMPLE | room.0.min(WINDOW_MASK))
}

pub(crate) fn is_ample(room: Room) -> bool {
    room.0 & !WINDOW_MASK == AMPLE
}

/// The number of new chunks that may be in flight.
pub(super) fn window(room: Room) -> usize {
    if room == Room::RESERVE { 1 } else { (room.0 & WINDOW_MASK) as usize }
}

/// Limits `room` to one chunk at a time, and keeps its statement about the free space.
pub(super) fn narrowed(room: Room) -> Room {
    if room.is_low() {
        room
    } else if is_ample(room) {
        ample(Room(1))
    } else {
        Room(1)
    }
}
