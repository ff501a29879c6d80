//! Links of finite bandwidth, which take a connection's frames from its production send queue a packet at a time.

use std::collections::BTreeMap;

use tidewater_chunkserver::shard::{PeerShard, SimOutlet};
use tidewater_proto::{frame::Frame, ids::ServerId};

use crate::{
    net::{LinkKey, Site},
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// The connections that share a link take turns with this many bytes.
pub(crate) const PACKET_BYTES: usize = 4 << 10;
/// 100 Mbit/s, in bytes per second.
pub(crate) const FAST_ETHERNET: u64 = 12_500_000;
/// A link sends for this long at a time.
const BURST: Micros = 5 * MS;

/// Counts the received bytes of a connection's current frame, to report progress at the same points as `FrameReader`.
#[derive(Default)]
pub(crate) struct Receipt {
    received: usize,
}

impl Receipt {
    /// Counts a packet. For a partial frame, returns the bytes received so far and whether this was the first packet.
    pub(crate) fn add(&mut self, bytes: usize, ends_frame: bool) -> Option<(usize, bool)> {
        self.received = if ends_frame { 0 } else { self.received + bytes };
        (bytes > 0 && !ends_frame).then_some((self.received, self.received == bytes))
    }
}

/// A server's link to the other servers.
#[derive(Default)]
pub(crate) struct Uplink {
    burst_bytes: usize,
    /// The bytes left in the present burst.
    allowance: usize,
    /// The next burst is scheduled.
    is_waiting: bool,
    receipts: BTreeMap<LinkKey, Receipt>,
}

impl World {
    /// Limits what each server sends to the others to a random rate between 20 and 100 Mbit/s.
    pub fn narrow_links(&mut self) {
        for &id in self.servers.keys() {
            let rate = self.random.within(FAST_ETHERNET / 5..FAST_ETHERNET);
            let burst_bytes = (rate * BURST / SECOND) as usize;
            self.net.uplinks.insert(id, Uplink { burst_bytes, ..Uplink::default() });
        }
    }

    /// How often a server had to wait for its link.
    pub fn bursts(&self) -> u64 {
        self.net.bursts
    }

    pub(crate) fn next_burst(&mut self, server: ServerId) {
        let uplink = self.net.uplinks.get_mut(&server).expect("only narrow links wait");
        uplink.allowance = uplink.burst_bytes;
        uplink.is_waiting = false;
        self.net.bursts += 1;
        self.carry(server);
    }

    /// Takes the frames that `server` can send now from its connections to other servers.
    pub(crate) fn transmit(
        &mut self,
        server: ServerId,
        outlets: &[(LinkKey, SimOutlet)],
    ) -> Vec<(LinkKey, bool, Frame)> {
        let mut frames = Vec::new();
        let mut progress = Vec::new();
        let Some(uplink) = self.net.uplinks.get_mut(&server) else {
            for (key, outlet) in outlets {
                frames
                    .extend(std::iter::from_fn(|| outlet.take()).map(|frame| (*key, true, frame)));
            }
            return frames;
        };
        // A round is never cut short, or the last connections would starve.
        while uplink.allowance > 0 {
            let mut round_bytes = 0;
            for (key, outlet) in outlets {
                let (sent, frame) = outlet.transmit(PACKET_BYTES);
                let report = uplink.receipts.entry(*key).or_default().add(sent, frame.is_some());
                progress.extend(report.map(|report| (*key, report)));
                frames.extend(frame.map(|frame| (*key, true, frame)));
                round_bytes += sent;
            }
            if round_bytes == 0 {
                break;
            }
            uplink.allowance = uplink.allowance.saturating_sub(round_bytes);
        }
        if uplink.allowance == 0 && !std::mem::replace(&mut uplink.is_waiting, true) {
            self.queue.put(BURST, Event::Burst(server));
        }
        for ((from, to), (received, is_first)) in progress {
            if from == Site::Server(server)
                && !self.net.is_faulty(from, Site::Server(to))
                && self.paused_until(to).is_none()
                && let Some(shard) = self.servers.get_mut(&to).and_then(|s| s.shard())
            {
                shard.peer_progress(PeerShard { server, shard: 0 }, received, is_first);
            }
        }
        frames
    }
}
