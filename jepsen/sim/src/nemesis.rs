//! Random fault injection. The seed picks each fault's kind, time and target, and faults may overlap. Storage
//! is corrupted on only one server at a time, because repair needs an intact replica.

use tidewater_chunkserver::store::disk::Keep;
use tidewater_proto::ids::ServerId;

use crate::{
    application::Process,
    disk::WriteFault,
    meta::Call,
    mutant::Mutant,
    net::{FrameFaults, LinkKey, Site},
    queue::{MS, Micros, SECOND},
    server::End,
    world::{Event, World},
};

/// Mean interval between faults.
const BETWEEN: Micros = 30 * SECOND;
/// Time allowed for peers to detect that a replica has lost data.
const NOTICED: Micros = 10 * SECOND;
/// System error number of a broken disk.
const EIO: i32 = 5;

/// A scheduled event that ends a fault or follows from it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ending {
    Heal(u64),
    Smooth,
    /// A corrupt frame reaches the other end of this connection.
    Garbled(LinkKey),
    Cure(ServerId),
    Fast(Site),
    FastDisk(ServerId),
    /// Power-cycles a damaged server so that recovery finds the damage.
    PowerCycle(ServerId),
    /// Replaces a damaged server's disks.
    Replace(ServerId),
    /// Completes a graceful shutdown.
    Stop(ServerId),
}

impl World {
    fn some_server(&mut self) -> ServerId {
        let ids: Vec<_> = self.servers.keys().copied().collect();
        self.random.pick(&ids).expect("there are servers")
    }

    pub(crate) fn note_fault(&mut self, what: &str) {
        let now = self.queue.now();
        self.tally.faults += 1;
        self.history.fault(now, what);
        self.trace.line(now, || format!("fault: {what}"));
    }

    /// Injects a random fault and schedules the next, while injection is enabled.
    pub(crate) fn inject_fault(&mut self) {
        if !self.injecting {
            return;
        }
        let next = self.random.until_next(BETWEEN);
        self.queue.put(next, Event::InjectFault);
        let id = self.some_server();
        if self.inject_sickness(id) {
            return;
        }
        match self.random.within(0..100) {
            0..12 => self.kill(id),
            12..23 => self.cut_power(id),
            23..26 => self.cut_all_power(),
            26..34 => self.pause_server(id),
            34..50 => self.cut_something(id),
            50..57 => self.start_frame_faults(),
            57..61 => self.slow_down(id),
            61..69 => self.depose(),
            69..73 => self.slow_disk(id),
            73..77 => self.break_once(id),
            // Any other fault can leave one of two replicas as the only one, so none may be corrupted.
            77..92 if self.has_two_hosts() => self.break_link_between_hosts(),
            77..85 => self.damage(id),
            85..92 => self.corrupt_journal(id),
            92..95 => self.end_a_client(),
            95..97 => self.move_a_primary(id),
            _ => self.stop(id),
        }
    }

    pub(crate) fn kill(&mut self, id: ServerId) {
        self.note_fault(&format!("{id} is killed"));
        if self.servers[&id].is_up() {
            self.end(id, End::Killed);
        }
        // Sometimes stay down long enough for a spare to replace the server.
        let long = self.random.chance(150);
        let away = if long { 15 * SECOND..40 * SECOND } else { 50 * MS..6 * SECOND };
        let back = self.random.within(away);
        self.queue.put(back, Event::Start(id));
    }

    /// Starts a graceful shutdown. The server exits whether or not its handovers finish.
    fn stop(&mut self, id: ServerId) {
        self.note_fault(&format!("{id} is told to stop"));
        self.servers.get_mut(&id).expect("known").leave(true);
        let ends = self.random.within(MS..3 * SECOND);
        self.queue.put(ends, Event::Ends(Ending::Stop(id)));
    }

    /// Schedules a power failure during one of the server's next disk operations.
    fn cut_power(&mut self, id: ServerId) {
        self.note_fault(&format!("{id} loses its power"));
        let operations = self.random.within(1..40);
        self.servers.get_mut(&id).expect("known").disks().lose_power_in(operations);
    }

    pub(crate) fn cut_all_power(&mut self) {
        self.note_fault("everything loses its power");
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            if self.servers[&id].is_up() {
                let keep = self.random.pick(&[Keep::None, Keep::Half, Keep::All]);
                self.end(id, End::Power(keep.expect("three")));
            }
            let back = self.random.within(SECOND / 2..5 * SECOND);
            self.queue.put(back, Event::Start(id));
        }
        self.lose_leader(2 * SECOND);
    }

    fn pause_server(&mut self, id: ServerId) {
        self.note_fault(&format!("{id} is paused"));
        let until = self.queue.now() + self.random.within(200 * MS..8 * SECOND);
        self.servers.get_mut(&id).expect("known").pause(until);
    }

    fn cut_something(&mut self, id: ServerId) {
        let number = self.random.bits();
        let servers: Vec<_> = self.servers.keys().map(|id| Site::Server(*id)).collect();
        let clients: Vec<_> = (0..self.clients.len() as u32).map(Site::Client).collect();
        let own = Site::Server(id);
        let other = Site::Server(self.some_server());
        let others = servers.iter().copied().filter(|site| *site != own);
        let (what, pairs): (_, Vec<(Site, Site)>) = match self.random.within(0..8) {
            0 => ("is cut off from everything", {
                let all = others.chain(clients).chain([Site::Meta]);
                all.flat_map(|site| [(own, site), (site, own)]).collect()
            }),
            1 => ("is cut off from servers and meta", {
                let all = others.chain([Site::Meta]);
                all.flat_map(|site| [(own, site), (site, own)]).collect()
            }),
            2 => ("is cut off from servers", {
                others.flat_map(|site| [(own, site), (site, own)]).collect()
            }),
            3 => ("hears no server", others.map(|site| (site, own)).collect()),
            4 => ("is heard by no server", others.map(|site| (own, site)).collect()),
            5 => ("is cut off from meta", vec![(own, Site::Meta), (Site::Meta, own)]),
            6 => ("and another are cut apart", vec![(own, other), (other, own)]),
            _ => ("is not heard by another", vec![(own, other)]),
        };
        self.note_fault(&format!("{id} {what}"));
        for (from, to) in pairs.into_iter().filter(|(from, to)| from != to) {
            self.net.cut(number, from, to);
        }
        let lasts = self.random.within(300 * MS..15 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::Heal(number)));
    }

    /// The clients run on the two hosts in turn. All of them still reach the witness, which leads.
    fn break_link_between_hosts(&mut self) {
        self.note_fault("the link between the hosts breaks");
        let number = self.random.bits();
        for (host, own, other) in [(0, ServerId(1), ServerId(2)), (1, ServerId(2), ServerId(1))] {
            let clients = (host..self.clients.len() as u32).step_by(2).map(Site::Client);
            for site in clients.chain([Site::Server(own)]) {
                self.net.cut(number, site, Site::Server(other));
                self.net.cut(number, Site::Server(other), site);
            }
        }
        let lasts = self.random.within(300 * MS..15 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::Heal(number)));
    }

    fn start_frame_faults(&mut self) {
        self.note_fault("frames are lost, doubled, late and damaged");
        let mut up_to = |most: u64| self.random.within(0..most);
        self.net.frame_faults = FrameFaults {
            lost: up_to(80),
            doubled: up_to(80),
            late: up_to(200),
            damaged: up_to(60),
        };
        let lasts = self.random.within(SECOND..12 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::Smooth));
    }

    fn slow_down(&mut self, id: ServerId) {
        self.note_fault(&format!("{id} has high network latency"));
        let site = Site::Server(id);
        let slow = self.random.within(10 * MS..500 * MS);
        self.net.slow.insert(site, slow);
        let lasts = self.random.within(SECOND..12 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::Fast(site)));
    }

    pub(crate) fn depose(&mut self) {
        self.note_fault("the metadata leader is gone");
        let elected = self.random.within(200 * MS..6 * SECOND);
        self.lose_leader(elected);
    }

    fn slow_disk(&mut self, id: ServerId) {
        self.note_fault(&format!("{id} has a slow disk"));
        let slow = self.random.within(10 * MS..400 * MS);
        self.servers.get_mut(&id).expect("known").slow_disk = slow;
        let lasts = self.random.within(SECOND..12 * SECOND);
        self.queue.put(lasts, Event::Ends(Ending::FastDisk(id)));
    }

    /// Schedules a single transient disk error.
    fn break_once(&mut self, id: ServerId) {
        self.note_fault(&format!("a disk of {id} fails once"));
        let operations = self.random.within(1..40);
        let server = self.servers.get_mut(&id).expect("known");
        if server.is_up() {
            server.disks().fail_in(operations, EIO);
        }
    }

    /// Whether every segment would keep an intact replica if one server were corrupted now.
    fn may_corrupt(&self) -> bool {
        !self.unrepaired && self.meta.records().iter().all(|record| record.members.len() >= 2)
    }

    /// Corrupts a recent journal batch during a short power cut. A corrupt last batch looks like an
    /// unfinished write and must come from another replica; recovery detects any earlier one as a gap.
    fn corrupt_journal(&mut self, id: ServerId) {
        if !self.may_corrupt() || !self.servers[&id].is_up() {
            self.kill(id);
            return;
        }
        let last = self.random.chance(500);
        let before_last = if last { 0 } else { self.random.within(1..6) as usize };
        let which = if last { "last batch" } else { "batch before the last" };
        self.note_fault(&format!(
            "the power of {id} fails, and a {which} of its journal is corrupted"
        ));
        self.end(id, End::Power(Keep::All));
        self.unrepaired = true;
        let now = self.queue.now();
        let bit = self.random.within(0..8) as u8;
        let server = self.servers.get_mut(&id).expect("known");
        server.tail_corrupt |= last;
        server.undetected_until = now + NOTICED;
        let corrupted = server.disks().journal.corrupt_write(before_last, bit);
        if let Some(place) = corrupted.filter(|_| !last && self.mutant == Some(Mutant::EndAtRot)) {
            server.disks().journal.forget_writes_from(place);
        }
        let back = self.random.within(20 * MS..500 * MS);
        self.queue.put(back, Event::Start(id));
    }

    /// Damages a server's storage, then schedules a restart to expose the damage, and a disk replacement.
    fn damage(&mut self, id: ServerId) {
        if !self.may_corrupt() {
            self.kill(id);
            return;
        }
        self.unrepaired = true;
        let kind = self.random.within(0..7);
        let journal = self.random.chance(500);
        let blocks = self.random.within(1..200);
        let bit = self.random.within(0..8) as u8;
        let places: Vec<u64> = (0..24).map(|_| self.random.bits()).collect();
        let server = self.servers.get_mut(&id).expect("known");
        server.damaged = true;
        let disks = server.disks();
        let device = if bit < 4 { &disks.device } else { &disks.lower };
        let disk = if journal { &disks.journal } else { device };
        let what = match kind {
            0 | 1 => {
                let files = disk.files();
                for place in places {
                    let (name, bytes) = &files[place as usize % files.len()];
                    disk.flip(name, (place >> 8) % bytes, bit);
                }
                "is corrupted"
            }
            2 => {
                disk.fault_next_write(WriteFault::Misdirect(blocks));
                "misdirects a write"
            }
            3 => {
                disk.fault_next_write(WriteFault::Lose);
                "loses a write"
            }
            4 => {
                disk.lie(true);
                "acknowledges syncs without doing them"
            }
            5 => {
                disk.fail(EIO);
                "breaks"
            }
            _ => {
                self.note_fault(&format!("{id} loses its disks"));
                self.replace_disks(id);
                return;
            }
        };
        let which = if journal { "journal" } else { "device" };
        self.note_fault(&format!("the {which} of {id} {what}"));
        let found = self.random.within(2 * SECOND..30 * SECOND);
        self.queue.put(found, Event::Ends(Ending::PowerCycle(id)));
        let replaced = found + self.random.within(2 * SECOND..30 * SECOND);
        self.queue.put(replaced, Event::Ends(Ending::Replace(id)));
    }

    fn end_a_client(&mut self) {
        let client = self.random.within(0..self.clients.len() as u64) as u32;
        self.note_fault(&format!("client {client} ends"));
        self.crash_client(client);
    }

    fn move_a_primary(&mut self, to: ServerId) {
        self.note_fault(&format!("an operator moves a primary to {to}"));
        let segment = self.random.within(0..crate::content::SEGMENTS) as u32;
        self.call(Site::Meta, Call::MovePrimary { segment, to });
    }

    /// Handles the scheduled end of a fault.
    pub(crate) fn ends(&mut self, ending: Ending) {
        self.trace.line(self.queue.now(), || format!("{ending:?}"));
        match ending {
            Ending::Heal(number) => {
                self.net.heal_fault(number);
                self.release_held();
            }
            Ending::Cure(id) => self.cure(id),
            Ending::Garbled(key) => self.garble(key),
            Ending::Smooth => self.end_frame_faults(),
            Ending::Fast(site) => {
                self.net.slow.remove(&site);
            }
            Ending::FastDisk(id) => self.servers.get_mut(&id).expect("known").slow_disk = 0,
            Ending::PowerCycle(id) => {
                if self.servers[&id].damaged && self.servers[&id].is_up() {
                    let keep = self.random.pick(&[Keep::None, Keep::Half, Keep::All]);
                    self.end(id, End::Power(keep.expect("three")));
                    self.queue.put(SECOND, Event::Start(id));
                }
            }
            Ending::Stop(id) => {
                if self.servers[&id].is_leaving() {
                    self.end(id, End::Killed);
                    let back = self.random.within(50 * MS..6 * SECOND);
                    self.queue.put(back, Event::Start(id));
                }
            }
            Ending::Replace(id) => {
                if self.servers[&id].damaged {
                    self.replace_disks(id);
                }
            }
        }
    }

    /// Stops fault injection and reverts all active faults.
    pub(crate) fn heal(&mut self) {
        self.injecting = false;
        self.net.heal();
        self.end_frame_faults();
        self.release_held();
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            self.cure(id);
            let server = self.servers.get_mut(&id).expect("known");
            server.slow_disk = 0;
            server.pause(0);
            server.leave(false);
            server.disks().free_space();
            server.disks().cancel_faults();
            if server.damaged {
                self.replace_disks(id);
            } else if !server.is_up() {
                self.queue.put(MS, Event::Start(id));
            }
        }
    }

    /// Allows corruption faults again once the previous damage has been repaired.
    pub(crate) fn check_repaired(&mut self) {
        let now = self.queue.now();
        let corrupts = self.servers.values().any(|server| server.undetected_until > now);
        self.unrepaired = self.unrepaired && (corrupts || !self.is_healthy());
        if !self.unrepaired {
            for server in self.servers.values_mut() {
                server.tail_corrupt = false;
            }
        }
    }

    /// Whether no client has an operation or attach in flight.
    pub(crate) fn is_idle(&self) -> bool {
        let idle = |client: &crate::client::Client| {
            client.attaching.is_none() && client.processes.iter().all(Process::is_idle)
        };
        self.clients.iter().all(idle)
    }
}
