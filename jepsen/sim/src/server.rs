//! A simulated chunkserver: drives the production shard on simulated disks.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Waker},
};

use tidewater_chunkserver::{
    Clock as _, server,
    shard::{self, PeerShard, Shard, ShardCommand, ShardReport},
    store::{ShardStore, disk::Keep},
};
use tidewater_meta::sim::Registration;
use tidewater_proto::{
    ids::{ReplicaId, Revision, RunId, SegmentId, Sequence, ServerId},
    record::SegmentRecord,
    rpc,
};
use tokio::sync::Notify;

use crate::{
    address_of,
    clock::DriftingClock,
    content::SEGMENT_BYTES,
    direct::{LEASE_US, TIER_SPEED},
    disk::{Buffers, CAPACITY_BYTES, Disks},
    meta::Call,
    mutant::Mutant,
    net::Site,
    probes::Prober,
    queue::{MS, Micros, SECOND},
    shards::ServerProcess,
    sick_disks::DiskWatch,
    world::{Event, World},
};

/// Scrub rate of one chunk every two seconds, kept low so that hashing does not dominate the run time.
const SCRUB_BYTES_PER_SECOND: u64 = 512 << 10;
/// Interval between replica timer ticks.
const TICK: Micros = shard::TICK.as_micros() as Micros;
/// Interval between heartbeats.
const HEARTBEAT: Micros = server::HEARTBEAT.as_micros() as Micros;
/// Interval between registration retries.
const REGISTER_AGAIN: Micros = 300 * MS;
/// Duration of one event-loop turn.
const TURN: std::ops::Range<Micros> = 5..80;
/// Latency of a durable write.
const DISK: std::ops::Range<Micros> = 50..500;

/// Why a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// The process was killed or exited.
    Killed,
    /// The machine lost its power.
    Power(Keep),
}

struct Running {
    shard: Shard,
    process: ServerProcess,
    turn: Rc<Notify>,
    turning: bool,
    registered: bool,
    /// The server is shutting down gracefully and handing over its primaries.
    leaving: bool,
    /// Latest record revision delivered to the shard, per segment.
    notified: BTreeMap<SegmentId, Revision>,
    /// Deleted replicas. The shard reports each once; the server repeats it until the metadata reflects it.
    deleted: BTreeSet<(SegmentId, ReplicaId)>,
    /// Verification results for the next heartbeat, by segment index.
    verified: BTreeMap<u32, rpc::VerifyResult>,
    prober: Prober,
    /// The segments whose latest delivered record shows a recovery.
    recovering: BTreeSet<SegmentId>,
}

#[expect(clippy::struct_excessive_bools, reason = "independent faults")]
pub(crate) struct Server {
    id: ServerId,
    disks: Disks,
    pub(crate) watch: DiskWatch,
    clock: DriftingClock,
    running: Option<Box<Running>>,
    /// Incarnation number, incremented on every start and exit. Events of earlier incarnations are ignored.
    life: u64,
    run: RunId,
    /// The host is without power.
    powered_off: bool,
    paused_until: Micros,
    /// When the last event that a pause has deferred is due. Ending the pause early does not advance those events.
    pub(crate) deferred_until: Micros,
    /// When the last leases that the previous process granted to clients end.
    leases_end: Micros,
    /// Maximum extra latency of disk operations.
    pub(crate) slow_disk: Micros,
    /// A fault may have lost or corrupted data on this server's disks.
    pub(crate) damaged: bool,
    /// The last journal batch is corrupt, which recovery cannot distinguish from an unfinished write.
    pub(crate) tail_corrupt: bool,
    /// The directory may be an older copy, which the next registration must report.
    pub(crate) is_unverified: bool,
    /// Time until which peers may not have detected the journal corruption.
    pub(crate) undetected_until: Micros,
    /// Each member's commit point when the process last exited. Everything up to it was durable.
    committed: BTreeMap<ReplicaId, Sequence>,
}

impl Server {
    pub(crate) fn new(id: ServerId, clock: DriftingClock) -> Self {
        Self {
            id,
            disks: Disks::new(1),
            watch: DiskWatch::default(),
            clock,
            running: None,
            life: 0,
            run: RunId(0),
            powered_off: false,
            paused_until: 0,
            deferred_until: 0,
            leases_end: 0,
            slow_disk: 0,
            damaged: false,
            tail_corrupt: false,
            is_unverified: false,
            undetected_until: 0,
            committed: BTreeMap::new(),
        }
    }

    pub(crate) fn registration(&self, known: bool) -> Registration {
        Registration {
            server: known.then_some(self.id),
            store: format!("store-{}", self.id.0),
            run: self.run,
            address: address_of(self.id),
            capacity_bytes: CAPACITY_BYTES,
        }
    }

    pub(crate) fn shard(&mut self) -> Option<&mut Shard> {
        self.running.as_mut().map(|running| &mut running.shard)
    }

    pub(crate) fn shard_ref(&self) -> Option<&Shard> {
        self.running.as_ref().map(|running| &running.shard)
    }

    pub(crate) fn prober(&mut self) -> Option<&mut Prober> {
        self.running.as_mut().map(|running| &mut running.prober)
    }

    /// Excuses the next restart from keeping the entries that were committed.
    pub(crate) fn forget_commit_points(&mut self) {
        self.committed.clear();
    }

    /// Whether the shard's latest record of `segment` shows a recovery.
    pub(crate) fn knows_recovery(&self, segment: SegmentId) -> bool {
        self.running.as_ref().is_some_and(|running| running.recovering.contains(&segment))
    }

    fn register_call(&self) -> Call {
        Call::Register {
            server: self.id,
            life: self.life,
            registration: self.registration(true),
            is_unverified: self.is_unverified,
        }
    }

    pub(crate) fn life(&self) -> u64 {
        self.life
    }

    pub(crate) fn run(&self) -> RunId {
        self.run
    }

    pub(crate) fn clock(&self) -> &DriftingClock {
        &self.clock
    }

    pub(crate) fn disks(&mut self) -> &mut Disks {
        &mut self.disks
    }

    pub(crate) fn is_up(&self) -> bool {
        self.running.is_some()
    }

    pub(crate) fn is_life(&self, life: u64) -> bool {
        self.is_up() && self.life == life
    }

    pub(crate) fn is_powered_off(&self) -> bool {
        self.powered_off
    }

    pub(crate) fn is_registered(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.registered)
    }

    pub(crate) fn paused_until(&self, now: Micros) -> Option<Micros> {
        (self.is_up() && self.paused_until > now).then_some(self.paused_until)
    }

    pub(crate) fn pause(&mut self, until: Micros) {
        self.paused_until = until;
        self.deferred_until = self.deferred_until.max(until);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.leaving)
    }

    pub(crate) fn leave(&mut self, leaving: bool) {
        if let Some(running) = &mut self.running {
            running.leaving = leaving;
        }
    }

    /// Makes all disks acknowledge syncs without performing them.
    pub(crate) fn lie(&self) {
        self.disks.journal.lie(true);
        self.disks.device.lie(true);
        self.disks.lower.lie(true);
    }

    fn replace_disks(&mut self) {
        self.disks = self.disks.replaced();
        self.damaged = false;
        self.tail_corrupt = false;
        self.committed.clear();
    }

    /// Whether the shard has received this record or a newer one.
    pub(crate) fn knows(&self, record: &SegmentRecord) -> bool {
        let notified = self.running.as_ref().and_then(|r| r.notified.get(&record.segment));
        notified.is_some_and(|notified| *notified >= record.revision)
    }
}

impl Running {
    /// Whether the shard has requested an `end_turn` call.
    fn wants_turn(&self) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        let notified = pin!(self.turn.notified());
        std::future::Future::poll(notified, &mut context).is_ready()
    }
}

impl World {
    pub(crate) fn paused_until(&self, server: ServerId) -> Option<Micros> {
        self.servers[&server].paused_until(self.queue.now())
    }

    /// Starts a server process, recovering from its disks.
    pub(crate) fn start(&mut self, id: ServerId) {
        let addresses = self.meta.core.addresses();
        let reuse = self.mutant == Some(Mutant::ReusedRun);
        let run = RunId(self.random.bits() >> 1);
        let server = self.servers.get_mut(&id).expect("known");
        if server.is_up() {
            return;
        }
        // A production server also waits for those leases before its shards start.
        if self.direct.enabled && self.queue.now() < server.leases_end {
            return self.queue.put_at(server.leases_end, Event::Start(id));
        }
        server.powered_off = false;
        server.paused_until = 0;
        server.life += 1;
        if server.run == RunId(0) || !reuse {
            server.run = run;
        }
        let buffers = if self.overwrites.enabled {
            Buffers::Large
        } else if self.snapshots.enabled || self.erasure.enabled || self.cloned.enabled {
            Buffers::LargeJournal
        } else {
            Buffers::Small
        };
        let opened = server
            .disks
            .open(id, buffers)
            .inspect(|store| server.watch.start(store))
            .and_then(|store| ShardStore::open(&store, 0));
        if server.disks.are_off() {
            self.end(id, End::Power(Keep::All));
            self.queue.put(SECOND, Event::Start(id));
            return;
        }
        let opened = match opened {
            Ok(opened) => opened,
            Err(error) => {
                let damaged = server.damaged;
                self.trace.line(self.queue.now(), || format!("{id} does not start: {error}"));
                if server.watch.until.is_some() || server.disks.refuse_overwrites() {
                    self.queue.put(SECOND, Event::Start(id));
                } else if damaged {
                    self.replace_disks(id);
                } else {
                    self.fail(format!("{id} does not start on sound disks: {error}"));
                }
                return;
            }
        };
        let process =
            ServerProcess::new(id, server.run, SEGMENT_BYTES).with_scrub(SCRUB_BYTES_PER_SECOND);
        let mut shard = process.start_shard(0, opened, server.clock.clone());
        shard.command(ShardCommand::Servers(addresses));
        let turn = shard.turn();
        server.running = Some(Box::new(Running {
            shard,
            process,
            turn,
            turning: false,
            registered: false,
            leaving: false,
            notified: BTreeMap::new(),
            deleted: BTreeSet::new(),
            verified: BTreeMap::new(),
            prober: Prober::default(),
            recovering: BTreeSet::new(),
        }));
        let life = server.life;
        self.trace.line(self.queue.now(), || format!("{id} starts, life {life}"));
        let first = self.random.within(0..TICK);
        self.queue.put(first, Event::Tick(id, life));
        self.queue.put(MS, Event::Register(id, life));
        self.check_restarted(id);
        self.reset_links(id);
        self.after(id);
    }

    /// INV-ACK: a restarted member still holds every entry it knew to be committed, unless the replica was
    /// dropped.
    fn check_restarted(&mut self, id: ServerId) {
        let server = &self.servers[&id];
        if server.damaged || server.tail_corrupt {
            return;
        }
        let mut short = None;
        for replica in server.shard_ref().into_iter().flat_map(|shard| shard.copies()) {
            let Some(&committed) = server.committed.get(&replica.id()) else { continue };
            if replica.last().sequence < committed {
                let (replica, last) = (replica.id(), replica.last());
                short = Some(format!(
                    "INV-ACK: {replica} at {id} restarts with {last}, not {committed}"
                ));
            }
        }
        if let Some(short) = short {
            self.fail(short);
        }
    }

    /// Terminates a server process and decides which unsynced data survives.
    pub(crate) fn end(&mut self, id: ServerId, end: End) {
        self.trace.line(self.queue.now(), || format!("{id} ends: {end:?}"));
        self.drop_queued(id);
        let server = self.servers.get_mut(&id).expect("known");
        if let Some(running) = &server.running {
            self.tally.tier_moves += running.shard.tier_moves();
            let members: BTreeSet<_> = self.meta.members_at(id).collect();
            let copies = running.shard.copies().filter(|replica| members.contains(&replica.id()));
            server.committed =
                copies.map(|replica| (replica.id(), replica.commit_point())).collect();
        }
        server.running = None;
        server.leases_end = self.queue.now() + LEASE_US;
        server.life += 1;
        let keep = match end {
            End::Killed => Keep::All,
            End::Power(keep) => keep,
        };
        server.disks = server.disks.after_crash(keep, &mut self.random);
        server.powered_off = end != End::Killed;
        self.lose_links(id, end != End::Killed);
    }

    /// Runs after every server step: sends its frames and reports, and schedules the end of its turn.
    pub(crate) fn after(&mut self, id: ServerId) {
        let server = self.servers.get_mut(&id).expect("known");
        let Some(running) = &mut server.running else { return };
        if server.disks.are_off() {
            let keeps = [Keep::None, Keep::Half, Keep::FirstHalf, Keep::All];
            let keep = self.random.pick(&keeps).expect("four");
            self.end(id, End::Power(keep));
            let back = self.random.within(SECOND / 5..15 * SECOND);
            self.queue.put(back, Event::Start(id));
            return;
        }
        let life = server.life;
        let mut reports = Vec::new();
        while let Some(report) = running.process.next_report() {
            reports.push(report);
        }
        let wanted = running.shard.wanted_links();
        if !running.turning && running.wants_turn() {
            running.turning = true;
            let soon = self.random.within(TURN);
            self.queue.put(soon, Event::Turn(id, life));
        }
        for PeerShard { server: to, .. } in wanted {
            self.queue.put(MS / 2, Event::Connect { from: id, life, to });
        }
        self.carry(id);
        for report in reports {
            self.report(id, life, report);
        }
        self.check_epochs(id);
    }

    fn report(&mut self, id: ServerId, life: u64, report: ShardReport) {
        if !self.servers[&id].is_life(life) {
            return;
        }
        let call = match report {
            ShardReport::Propose { segment, epoch, change, .. } => {
                Call::ChangeSet { server: id, life, segment, epoch, change }
            }
            ShardReport::Active { segment, epoch, token } => {
                Call::Active { server: id, segment, epoch, token }
            }
            ShardReport::Deleted { segment, replica } => {
                let running = self.servers.get_mut(&id).and_then(|s| s.running.as_mut());
                running.expect("alive").deleted.insert((segment, replica));
                Call::Deleted { server: id, segment, replica }
            }
            ShardReport::Verified(result) => {
                self.observe_verification(&result);
                let running = self.servers.get_mut(&id).and_then(|s| s.running.as_mut());
                running.expect("alive").verified.insert(result.index, result);
                return;
            }
            // The metadata does not know the parent of a simulated clone.
            ShardReport::Snapshots(report) => {
                Call::Snapshots(rpc::SnapshotReport { origin: None, ..report })
            }
            ShardReport::Coding(report) => Call::Coding(id, report),
            ShardReport::Failed => {
                // The process ends; whether it comes back depends on what failed.
                self.tally.failed_stores += 1;
                self.end(id, End::Killed);
                let back = self.random.within(SECOND / 5..5 * SECOND);
                self.queue.put(back, Event::Start(id));
                return;
            }
        };
        self.call(Site::Server(id), call);
    }

    /// Returns true if the server cannot handle `event` now. A paused server gets the event when it resumes.
    fn is_away(&mut self, id: ServerId, life: u64, event: Event) -> bool {
        if !self.servers[&id].is_life(life) {
            return true;
        }
        let until = self.paused_until(id);
        if let Some(until) = until {
            self.queue.put_at(until, event);
        }
        until.is_some()
    }

    pub(crate) fn tick(&mut self, id: ServerId, life: u64) {
        if self.is_away(id, life, Event::Tick(id, life)) {
            return;
        }
        self.queue.put(TICK, Event::Tick(id, life));
        self.servers.get_mut(&id).and_then(Server::shard).expect("alive").tick();
        self.after(id);
        self.check_readers();
    }

    pub(crate) fn turn(&mut self, id: ServerId, life: u64) {
        if self.is_away(id, life, Event::Turn(id, life)) {
            return;
        }
        let server = self.servers.get_mut(&id).expect("known");
        let slow = server.slow_disk;
        let running = server.running.as_mut().expect("alive");
        running.turning = false;
        running.shard.end_turn();
        let slow = if slow > 0 { self.random.within(0..slow) } else { 0 };
        let done = self.random.within(DISK) + slow;
        self.queue.put(done, Event::Poll(id, life));
        self.after(id);
    }

    pub(crate) fn poll(&mut self, id: ServerId, life: u64) {
        if self.is_away(id, life, Event::Poll(id, life)) {
            return;
        }
        self.servers.get_mut(&id).and_then(Server::shard).expect("alive").poll_store();
        self.after(id);
    }

    pub(crate) fn register(&mut self, id: ServerId, life: u64) {
        let server = &self.servers[&id];
        if server.is_registered() || self.is_away(id, life, Event::Register(id, life)) {
            return;
        }
        self.call(Site::Server(id), self.servers[&id].register_call());
        self.queue.put(REGISTER_AGAIN, Event::Register(id, life));
    }

    /// The metadata cluster has registered this run.
    pub(crate) fn registered(&mut self, id: ServerId, life: u64) {
        let Some(server) = self.servers.get_mut(&id).filter(|server| server.is_life(life)) else {
            return;
        };
        server.is_unverified = false;
        let running = server.running.as_mut().expect("alive");
        if !std::mem::replace(&mut running.registered, true) {
            self.queue.put(MS, Event::Heartbeat(id, life));
        }
    }

    pub(crate) fn heartbeat(&mut self, id: ServerId, life: u64) {
        let is_hung =
            self.servers[&id].is_life(life) && self.servers[&id].watch.hung_since.is_some();
        if !is_hung && self.is_away(id, life, Event::Heartbeat(id, life)) {
            return;
        }
        self.queue.put(HEARTBEAT, Event::Heartbeat(id, life));
        let is_sick = self.watch_disks(id);
        let server = self.servers.get_mut(&id).expect("known");
        let Some(running) = &mut server.running else { return };
        let verified = std::mem::take(&mut running.verified).into_values().collect();
        let hears = running.process.heard_peers(server.clock.now());
        let latencies = running.process.take_latencies(server.clock.now());
        let run = server.run;
        let leaving = running.leaving;
        let shortage = self.starvation.shortage(Site::Server(id));
        let mut paths = running.shard.path_report();
        paths.stalled |= shortage != rpc::CpuShortage::None;
        running.prober.complete(&mut paths, self.queue.now());
        let logs = running.shard.log_reports();
        let beat = Call::Heartbeat {
            server: id,
            life,
            run,
            leaving,
            is_sick,
            shortage,
            paused: running.shard.paused_replicas(),
            hears,
            latencies,
            verified,
            paths,
            logs,
        };
        let records = self.meta.records();
        let retired = records.iter().flat_map(|r| r.retired.iter().map(|m| (r.segment, m.replica)));
        let again: Vec<_> = retired.filter(|stored| running.deleted.contains(stored)).collect();
        self.call(Site::Server(id), beat);
        for (segment, replica) in again {
            self.call(Site::Server(id), Call::Deleted { server: id, segment, replica });
        }
    }

    /// Passes the verification orders of a heartbeat reply to the shard.
    pub(crate) fn heartbeat_reply(
        &mut self,
        id: ServerId,
        life: u64,
        orders: Vec<rpc::VerifyOrder>,
    ) {
        if self.servers[&id].is_life(life) && self.paused_until(id).is_none() {
            let shard = self.servers.get_mut(&id).and_then(Server::shard).expect("alive");
            shard.command(ShardCommand::Verify(orders));
            let speed = if self.direct.enabled { TIER_SPEED } else { 1 };
            shard.command(crate::tiering::orders(shard, id, self.queue.now() * speed));
            if self.erasure.purged {
                self.announce_purge(id);
            }
            self.after(id);
        }
    }

    /// Probes the journal latency of a server that is marked slow.
    pub(crate) fn probe_journal(&mut self, id: ServerId, life: u64) {
        let server = self.servers.get_mut(&id).expect("known");
        if let Some(running) = server.running.as_mut().filter(|_| server.life == life) {
            running.shard.command(ShardCommand::Probe);
            self.after(id);
        }
    }

    /// Registers again after the metadata cluster rejected a heartbeat from this run.
    pub(crate) fn register_again(&mut self, id: ServerId, life: u64) {
        if self.servers[&id].is_life(life) {
            self.call(Site::Server(id), self.servers[&id].register_call());
        }
    }

    /// A record reaches a server by its watch, or as the answer to a proposal.
    pub(crate) fn receive_record(
        &mut self,
        id: ServerId,
        life: u64,
        record: &Arc<SegmentRecord>,
        watched: bool,
    ) {
        let event = Event::Record { server: id, life, record: Arc::clone(record), watched };
        if self.is_away(id, life, event) {
            return;
        }
        let server = self.servers.get_mut(&id).expect("known");
        let running = server.running.as_mut().expect("alive");
        let notified = running.notified.entry(record.segment).or_default();
        if watched && record.revision < *notified {
            // A watch never delivers an older revision.
            return;
        }
        if record.revision >= *notified {
            *notified = record.revision;
            running.recovering.remove(&record.segment);
            running.recovering.extend(record.is_recovering().then_some(record.segment));
        }
        let named = record.copies().any(|replica| replica.server == id)
            || record.coding.locations().any(|fragment| fragment.server == id);
        running.shard.command(if named {
            let mut record = record.as_ref().clone();
            if self.mutant == Some(Mutant::UnheldWrites)
                && let Some(cut) = &mut record.snapshots.cut
            {
                cut.hold_ms = cut.hold_ms.min(1);
            }
            if self.mutant == Some(Mutant::UnflaggedRecovery) {
                record.recovery.holds_requests = false;
            }
            if self.cloned.enabled {
                record.snapshots.origin = crate::clone::ORIGIN;
            }
            ShardCommand::Record(record)
        } else {
            ShardCommand::Gone(record.segment)
        });
        self.after(id);
    }

    /// An operator gives a server new disks.
    pub(crate) fn replace_disks(&mut self, id: ServerId) {
        if self.servers[&id].is_up() {
            self.end(id, End::Killed);
        }
        self.trace.line(self.queue.now(), || format!("{id} has its disks replaced"));
        let server = self.servers.get_mut(&id).expect("known");
        server.replace_disks();
        self.excuse_fragments(id);
        self.tally.replaced_disks += 1;
        self.queue.put(SECOND, Event::Start(id));
    }
}
