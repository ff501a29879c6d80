//! Sizing policy for receive buffers. Messages are split off without copying, so the main cost is replacing a
//! buffer. Small messages share one buffer, and a large message gets its own before it arrives.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use bytes::BytesMut;

/// Default buffer size, large enough to receive many small messages per read.
const READ_BYTES: usize = 128 << 10;
/// A buffer with less spare capacity is replaced, unless that would copy more than this many bytes.
const SPARE_BYTES: usize = 16 << 10;
/// Number of allocations after a large message that use that message's size.
const LARGE_BUFFERS: u32 = 8;

/// Chooses receive buffer sizes from recent message sizes.
#[derive(Debug, Default)]
pub(crate) struct BufferSizer {
    /// Size of the last large message, which predicts the next.
    large_bytes: usize,
    /// Remaining allocations that use `large_bytes`.
    large_left: u32,
}

impl BufferSizer {
    /// Reserves space for at least the `missing` bytes of the partial message in `buffer`.
    pub(crate) fn make_room(&mut self, buffer: &mut BytesMut, missing: usize) {
        let whole = buffer.len() + missing;
        let spare = buffer.capacity() - buffer.len();
        let enough = spare >= SPARE_BYTES || buffer.len() > SPARE_BYTES;
        if spare < missing || !enough {
            // A large message ends its buffer. The start of the next would only have to be copied out of it.
            let ahead = match self.large_left {
                _ if whole > READ_BYTES => 0,
                0 => READ_BYTES,
                _ => self.large_bytes,
            };
            self.large_left = self.large_left.saturating_sub(1);
            buffer.reserve(missing.max(ahead));
        }
        if whole > READ_BYTES {
            self.large_bytes = whole;
            self.large_left = LARGE_BUFFERS;
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    const HEADER_BYTES: usize = 28;

    /// Simulates receiving `count` messages of `len` bytes in reads of up to `step`, retaining the last
    /// `kept`. Returns the bytes copied and the buffers allocated.
    fn receive(len: usize, step: usize, count: usize, kept: usize) -> (usize, usize) {
        let mut buffer = BytesMut::new();
        let mut sizer = BufferSizer::default();
        let mut held: Vec<Bytes> = Vec::new();
        let mut moved = 0;
        let mut buffers = 0;
        let mut left = len * count;
        while left > 0 || !buffer.is_empty() {
            let missing = match buffer.len() {
                have if have >= len => 0,
                have if have >= HEADER_BYTES => len - have,
                have => HEADER_BYTES - have,
            };
            if missing == 0 {
                held.push(buffer.split_to(len).freeze());
                held.drain(..held.len().saturating_sub(kept));
                continue;
            }
            let before = buffer.as_ptr();
            let have = buffer.len();
            sizer.make_room(&mut buffer, missing);
            if buffer.as_ptr() != before {
                moved += have;
                buffers += 1;
            }
            assert!(buffer.capacity() - have >= missing);
            let read = step.min(left).min(buffer.capacity() - have);
            buffer.resize(have + read, 7);
            left -= read;
        }
        (moved, buffers)
    }

    #[test]
    fn small_messages_share_buffers_and_are_hardly_ever_moved() {
        let count = 3_000;
        let len = 4_096 + HEADER_BYTES;
        for step in [len, 50_000, 1 << 20] {
            let (moved, buffers) = receive(len, step, count, 32);
            assert!(buffers <= count / 20, "{buffers} buffers in steps of {step}");
            assert!(moved <= count * len / 20, "{moved} bytes moved in steps of {step}");
        }
    }

    #[test]
    fn large_messages_that_come_one_after_the_other_are_not_moved() {
        let count = 100;
        let len = (1 << 20) + HEADER_BYTES;
        for step in [64 << 10, 300_000, 4 << 20] {
            let (moved, _) = receive(len, step, count, 8);
            assert!(moved <= count * len / 20, "{moved} bytes moved in steps of {step}");
        }
    }

    #[test]
    fn the_rest_of_a_large_message_gets_no_room_for_the_next_one() {
        let mut sizer = BufferSizer::default();
        let len = 1 << 20;
        for _ in 0..2 {
            let mut buffer = BytesMut::zeroed(100_000);
            sizer.make_room(&mut buffer, len - 100_000);
            assert_eq!(buffer.capacity(), len);
        }
    }

    #[test]
    fn a_quiet_connection_keeps_its_buffer() {
        let (moved, buffers) = receive(HEADER_BYTES, HEADER_BYTES, 10_000, 0);
        assert!(buffers <= 20 && moved == 0, "{buffers} buffers, {moved} bytes moved");
    }
}
