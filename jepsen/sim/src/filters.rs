//! Faults that act on TCP's packets rather than on frames: firewalls, which know who dialled, packet loss and corruption.

use std::collections::BTreeMap;

use crate::{
    net::Site,
    queue::{MS, Micros},
    random::Random,
};

/// TCP's shortest retransmission timeout. It doubles with each further loss.
const RETRANSMISSION: Micros = 200 * MS;
/// Consecutive retransmissions after which a connection would have timed out.
const RETRANSMISSIONS_MAX: u32 = 5;
/// A loss costs a timeout only at the end of a flight. Later packets reveal the other losses at once.
const FLIGHT_BYTES: usize = 64 << 10;
/// The payload of a full packet. Smaller packets are not corrupted.
const PACKET_BYTES: usize = 1_448;

/// What a firewall does to the connections that one site dials to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Their packets are dropped.
    Drop,
    /// Established connections continue, and new ones time out.
    DropNew,
    /// They are reset.
    Reject,
}

#[derive(Default)]
pub(crate) struct Filters {
    /// By the site that dials and the site that it dials.
    pub(crate) rules: BTreeMap<(Site, Site), Rule>,
    /// Packets lost per thousand, by source and destination.
    pub(crate) loss: BTreeMap<(Site, Site), u64>,
    /// Full packets corrupted per thousand, by source and destination. Their TCP checksums stay valid.
    pub(crate) corruption: BTreeMap<(Site, Site), u64>,
}

impl Filters {
    pub(crate) fn rule(&self, dialler: Site, dialled: Site) -> Option<Rule> {
        self.rules.get(&(dialler, dialled)).copied()
    }

    pub(crate) fn is_lossy(&self, a: Site, b: Site) -> bool {
        self.loss.contains_key(&(a, b)) || self.loss.contains_key(&(b, a))
    }

    pub(crate) fn is_corrupting(&self, a: Site, b: Site) -> bool {
        self.corruption.contains_key(&(a, b)) || self.corruption.contains_key(&(b, a))
    }

    /// Draws whether a message is corrupted.
    pub(crate) fn corrupts(
        &self,
        way: (Site, Site),
        bytes: impl FnOnce() -> usize,
        random: &mut Random,
    ) -> bool {
        let Some(&rate) = self.corruption.get(&way) else { return false };
        (0..bytes() / PACKET_BYTES).any(|_| random.chance(rate))
    }

    /// Draws whether a handshake loses a packet. TCP repeats a SYN only after a second, when every dialler has given up.
    pub(crate) fn loses_handshake(&self, a: Site, b: Site, random: &mut Random) -> bool {
        [(a, b), (b, a)]
            .iter()
            .filter_map(|way| self.loss.get(way))
            .any(|&loss| random.chance(loss))
    }

    /// Draws the time that a message spends waiting for retransmissions.
    pub(crate) fn retransmissions(
        &self,
        way: (Site, Site),
        bytes: impl FnOnce() -> usize,
        random: &mut Random,
    ) -> Micros {
        let Some(&loss) = self.loss.get(&way) else { return 0 };
        let mut waited = 0;
        for _ in 0..=bytes() / FLIGHT_BYTES {
            let losses = (0..RETRANSMISSIONS_MAX).take_while(|_| random.chance(loss));
            waited += losses.map(|earlier| RETRANSMISSION << earlier).sum::<Micros>();
        }
        waited
    }
}
