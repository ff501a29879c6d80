//! Direct reads by exclusive holders, with faults aimed at the reads in flight.
//!
//! Every server counts as local. The workload reads in bursts, and writes mostly to one window at a time, so that the
//! other windows are destaged and can be located.

mod checker;
mod disks;

use std::{collections::BTreeMap, io, time::Duration};

use bytes::Bytes;
use tidewater_chunkserver::Clock as _;
use tidewater_jepsen::history::{Op, Value};
use tidewater_proto::{geometry::Extent, ids::ServerId, locations::LEASE, rpc};

pub use self::checker::DirectCoverage;
use self::checker::{Checker, Contents};
pub(crate) use self::disks::{CURRENT_RUN, DiskRead};
use crate::{
    content::{SEGMENT_BYTES, is_misplaced},
    history::Operation,
    meta::Call,
    mutant::Mutant,
    net::Site,
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

pub(crate) const LEASE_US: Micros = LEASE.as_micros() as Micros;
/// The tier orders change this many times as often, so that slots are reused while one holder knows them.
pub(crate) const TIER_SPEED: u64 = 7;
/// Each cycle begins with a burst. Leases lapse in the remaining time.
const CYCLE: Micros = 3 * SECOND;
const BURST: Micros = 2 * SECOND;
/// Mean time between two operations of a process during a burst.
const BURST_THINK: Micros = 18 * MS;
/// The time for which one window receives most writes.
const WRITE_PHASE: Micros = 5 * SECOND;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// The disk serves the read with this number.
    Serve(u64),
    Resume {
        client: u32,
        paused_at: Micros,
    },
}

/// A read that the disk has yet to serve.
struct Flight {
    client: u32,
    read: DiskRead,
    /// The offset of the read's first block in the volume.
    volume_offset: u64,
    /// The slot's contents when the read began.
    original: Bytes,
}

#[derive(Default)]
pub(crate) struct DirectReads {
    pub(crate) enabled: bool,
    pub(crate) checker: Checker,
    /// The server of each slot file, by the file's header.
    servers: BTreeMap<Bytes, ServerId>,
    flights: BTreeMap<u64, Flight>,
    last_flight: u64,
    /// For [`Mutant::StaleLocations`]: the previous location of each chunk, by server, segment and chunk.
    located: BTreeMap<(ServerId, u32, u32), rpc::ChunkLocation>,
}

impl DirectReads {
    /// The mean time between two operations of a process, if a burst is running.
    pub(crate) fn burst_think_time(&self, now: Micros) -> Option<Micros> {
        (self.enabled && now % CYCLE < BURST).then_some(BURST_THINK)
    }
}

impl World {
    /// What the direct reads have exercised so far.
    pub fn direct_coverage(&self) -> DirectCoverage {
        self.direct.checker.coverage
    }

    /// Turns most changes outside the current window into reads.
    pub(crate) fn favour_reads(&mut self, operation: Operation) -> Operation {
        let layout = self.settings.layout;
        let written = self.queue.now() / WRITE_PHASE % (layout.registers() / layout.window());
        if operation.register / layout.window() == written || self.random.chance(10) {
            return operation;
        }
        Operation { op: Op::Read, value: Value::None, ..operation }
    }

    /// Lets the stores' clocks follow the lease clocks, so that quarantines end.
    pub(crate) fn advance_store_clocks(&mut self) {
        for server in self.servers.values_mut() {
            let now = Duration::from_micros(server.clock().now().0);
            server.disks().advance_clock(now);
        }
    }

    /// Sees a primary's reply before the client does.
    pub(crate) fn observe_locations(
        &mut self,
        server: ServerId,
        segment: u32,
        reply: &mut rpc::LocateReply,
    ) {
        for lease in &mut reply.devices {
            self.direct.servers.extend(lease.file.iter().map(|file| (file.header.clone(), server)));
            self.direct.checker.coverage.released_slots += lease.released.len() as u64;
            if self.mutant == Some(Mutant::UnreportedReleases) {
                lease.released.clear();
            }
        }
        if self.mutant == Some(Mutant::StaleLocations) {
            for location in &mut reply.chunks {
                let key = (server, segment, location.chunk);
                if let Some(previous) = self.direct.located.insert(key, location.clone())
                    && (previous.device, previous.slot) == (location.device, location.slot)
                {
                    *location = previous;
                }
            }
        }
    }

    pub(crate) fn begin_disk_read(&mut self, client: u32, read: DiskRead) {
        let part = self.clients[client as usize].part_of(read.run);
        let blocks = Extent::of_blocks(part.extent.blocks());
        let volume_offset = u64::from(part.segment) * SEGMENT_BYTES + blocks.offset();
        // Dropping the read fails it.
        let Ok((original, contents)) = self.read_slot(&read, volume_offset) else { return };
        if contents == Contents::Foreign {
            return self.fail(format!("INV-LOCATION: client {client} reads a reused slot"));
        }
        let mut takes = self.random.within(50..2 * MS);
        if self.injecting {
            takes += self.aim_at_read(client);
        }
        self.direct.last_flight += 1;
        let number = self.direct.last_flight;
        self.direct.flights.insert(number, Flight { client, read, volume_offset, original });
        self.queue.put(takes, Event::Direct(Step::Serve(number)));
    }

    /// May inject a fault while a read is in flight. Returns the read's added delay.
    fn aim_at_read(&mut self, client: u32) -> Micros {
        match self.random.within(0..4_000) {
            0..4 => {
                self.take_over_from(client);
                0
            }
            4..8 => {
                self.take_over_from(client);
                self.pause_client(client)
            }
            8..10 => self.pause_client(client),
            // The disk hangs beyond the client's deadline.
            10 => SECOND,
            // The read may outlast its lease.
            11..50 => self.random.within(0..190 * MS),
            _ => 0,
        }
    }

    /// Returns a delay that ends within the pause.
    fn pause_client(&mut self, client: u32) -> Micros {
        if !self.machines.pause(client) {
            return 0;
        }
        self.note_fault(&format!("client {client} is paused"));
        self.direct.checker.coverage.pauses += 1;
        let lasts = self.random.within(50 * MS..2 * SECOND);
        let paused_at = self.queue.now();
        self.queue.put(lasts, Event::Direct(Step::Resume { client, paused_at }));
        self.random.within(0..lasts)
    }

    fn take_over_from(&mut self, holder: u32) {
        let rival = (holder + 1) % self.clients.len() as u32;
        if self.clients[rival as usize].is_attached() {
            return;
        }
        self.note_fault(&format!("client {rival} takes the volume over"));
        // A rollback to a snapshot is an exclusive writer that follows such a detach.
        if let Some(session) = &self.clients[holder as usize].session
            && self.random.chance(300)
        {
            self.call(Site::Meta, Call::Detach { session: session.id() });
        }
        self.clients[rival as usize].takes_over_at = 0;
        self.attach(rival);
    }

    pub(crate) fn direct_step(&mut self, step: Step) {
        match step {
            Step::Serve(number) => self.serve_disk_read(number),
            Step::Resume { client, paused_at } => {
                if self.mutant == Some(Mutant::StoppedLeaseClock) {
                    self.machines.set_back_lease_clock(client, self.queue.now() - paused_at);
                }
                self.machines.resume(client);
            }
        }
    }

    fn serve_disk_read(&mut self, number: u64) {
        let flight = self.direct.flights.remove(&number).expect("a read is served once");
        let Flight { client, read, volume_offset, original } = flight;
        let Ok((mut data, mut contents)) = self.read_slot(&read, volume_offset) else { return };
        if contents == Contents::Foreign {
            // The slot's next owner could forge the checksums, so they must not be what rejects this read.
            data = original;
        } else if self.injecting && self.random.chance(5) {
            let mut flipped = data.to_vec();
            flipped[self.random.within(0..data.len() as u64) as usize] ^= 1;
            data = flipped.into();
            contents = Contents::Corrupt;
        }
        if read.done.send(data.clone()).is_ok() {
            self.direct.checker.served(client, read.run, data, contents);
        }
    }

    fn read_slot(&mut self, read: &DiskRead, volume_offset: u64) -> io::Result<(Bytes, Contents)> {
        let id = self.direct.servers[&read.file.header];
        let server = self.servers.get_mut(&id).expect("known");
        let data = server.disks().read_slots(&read.file, read.offset, read.len)?;
        // A lost or misdirected write also leaves another chunk's data in a slot.
        let is_foreign = !server.damaged && is_misplaced(volume_offset, &data);
        Ok((data, if is_foreign { Contents::Foreign } else { Contents::Stored }))
    }
}
