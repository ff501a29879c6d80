//! Frame delay, duplication, reordering and corruption.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::time::Duration;

use rand::{Rng as _, rngs::StdRng};

/// Extra delay that lets later frames overtake a reordered one.
const OVERTAKEN: Duration = Duration::from_millis(5);
/// The smallest TCP payload that is corrupted.
const LARGE_BYTES: usize = 1_200;
const ETHERNET_HEADER_BYTES: usize = 14;
const IPV4: [u8; 2] = [8, 0];
const TCP: u8 = 6;
/// The offset of the checksum in a TCP header.
const TCP_CHECKSUM: usize = 16;

/// Faults applied to one host's frames. The default applies none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wire {
    /// Fixed delay of every frame.
    pub delay: Duration,
    /// Maximum extra random delay. Jitter preserves frame order.
    pub jitter: Duration,
    /// Percentage of frames duplicated.
    pub duplicate_percent: u8,
    /// Percentage of frames reordered.
    pub reorder_percent: u8,
    /// Percentage of large TCP segments in which a bit flips. Their checksums stay valid, as behind a faulty NIC.
    pub corrupt_percent: u8,
}

/// Counts of frames affected by faults.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Happened {
    /// Frames delayed.
    pub delayed: u64,
    /// Frames duplicated.
    pub duplicated: u64,
    /// Frames reordered.
    pub reordered: u64,
    /// Frames corrupted.
    pub corrupted: u64,
}

impl Happened {
    /// The sum of all counts.
    pub fn all(self) -> u64 {
        self.delayed + self.duplicated + self.reordered + self.corrupted
    }
}

/// The faults drawn for one frame.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Passage {
    pub(super) delay: Duration,
    /// Whether later frames may overtake this one.
    pub(super) overtaken: bool,
    pub(super) twice: bool,
    pub(super) corrupts: bool,
}

impl Wire {
    pub(super) fn draw(&self, random: &mut StdRng) -> Passage {
        if *self == Self::default() {
            return Passage::default();
        }
        let mut percent = |of| random.random_range(0..100) < of;
        let twice = percent(self.duplicate_percent);
        let overtaken = percent(self.reorder_percent);
        let corrupts = percent(self.corrupt_percent);
        let jitter = self.jitter.mul_f64(random.random());
        let late = if overtaken { OVERTAKEN } else { Duration::ZERO };
        Passage { delay: self.delay + jitter + late, overtaken, twice, corrupts }
    }
}

impl Passage {
    /// Combines the faults of two consecutive links.
    pub(super) fn and(self, other: Self) -> Self {
        Self {
            delay: self.delay + other.delay,
            overtaken: self.overtaken || other.overtaken,
            twice: self.twice || other.twice,
            corrupts: self.corrupts || other.corrupts,
        }
    }

    pub(super) fn count(self, happened: &mut Happened) {
        happened.reordered += u64::from(self.overtaken);
        happened.duplicated += u64::from(self.twice);
        happened.delayed += u64::from(!self.overtaken && !self.delay.is_zero());
    }
}

/// Returns `frame` with one payload bit flipped and a valid checksum, or `None` unless it is a large TCP segment.
pub(super) fn corrupted(frame: &[u8], random: &mut StdRng) -> Option<Vec<u8>> {
    let packet = frame.get(ETHERNET_HEADER_BYTES..).filter(|packet| packet.len() > LARGE_BYTES)?;
    if frame[12..14] != IPV4 || packet[9] != TCP {
        return None;
    }
    let header = ETHERNET_HEADER_BYTES + usize::from(packet[0] & 15) * 4;
    let payload = header + usize::from(frame[header + 12] >> 4) * 4;
    if frame.len() - payload < LARGE_BYTES {
        return None;
    }
    let word = |at: usize| u16::from_be_bytes([frame[at], frame[at + 1]]);
    let at = payload + 2 * random.random_range(0..(frame.len() - payload) / 2);
    let flipped = word(at) ^ (1_u16 << random.random_range(0..16_u32));
    let checksum = header + TCP_CHECKSUM;
    let sum = ones_complement_sum([!word(checksum), !word(at), flipped]);
    let mut frame = frame.to_vec();
    frame[at..at + 2].copy_from_slice(&flipped.to_be_bytes());
    frame[checksum..checksum + 2].copy_from_slice(&(!sum).to_be_bytes());
    Some(frame)
}

fn ones_complement_sum(words: impl IntoIterator<Item = u16>) -> u16 {
    words.into_iter().fold(0, |sum: u16, word| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u16::from(carry)
    })
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn corruption_flips_one_payload_bit_of_a_large_segment_and_keeps_its_checksum_valid() {
        let mut random = StdRng::seed_from_u64(1);
        let header = ETHERNET_HEADER_BYTES + 20;
        let payload = header + 32;
        let sum = |frame: &[u8]| {
            let words = frame[header..].chunks(2);
            ones_complement_sum(words.map(|word| u16::from_be_bytes([word[0], word[1]])))
        };
        for _ in 0..100 {
            let mut frame: Vec<u8> = (0..payload + 1_400).map(|_| random.random()).collect();
            frame[12..15].copy_from_slice(&[IPV4[0], IPV4[1], 0x45]);
            frame[ETHERNET_HEADER_BYTES + 9] = TCP;
            frame[header + 12] = 8 << 4;
            let changed = corrupted(&frame, &mut random).expect("a large segment");
            let flips = frame.iter().zip(&changed).skip(payload).map(|(a, b)| (a ^ b).count_ones());
            assert_eq!(flips.sum::<u32>(), 1);
            assert_eq!(sum(&changed), sum(&frame));
            assert_eq!(corrupted(&frame[..payload + 100], &mut random), None);
        }
    }

    #[test]
    fn frames_are_delayed_duplicated_and_reordered_at_the_configured_rates() {
        let mut random = StdRng::seed_from_u64(1);
        let mut count = |wire: Wire| {
            let mut happened = Happened::default();
            (0..1000).for_each(|_| wire.draw(&mut random).count(&mut happened));
            happened
        };
        assert_eq!(count(Wire::default()), Happened::default());
        let slow = count(Wire { delay: Duration::from_millis(1), ..Wire::default() });
        assert_eq!(slow, Happened { delayed: 1000, ..Happened::default() });
        let twice = count(Wire { duplicate_percent: 20, ..Wire::default() });
        assert!((150..250).contains(&twice.duplicated) && twice.all() == twice.duplicated);
        let mixed = count(Wire { reorder_percent: 20, ..Wire::default() });
        assert!((150..250).contains(&mixed.reordered) && mixed.all() == mixed.reordered);
    }
}
