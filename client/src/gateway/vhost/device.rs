//! The state of one virtio device, which the front end sets up with messages and the guest fills with requests.

use std::{
    os::fd::OwnedFd,
    task::{Context, Poll},
};

use bytes::{Buf as _, Bytes};
use tokio::io::unix::AsyncFd;

use super::{
    block::{self, CONFIG_BYTES, Command, Failure, HAS_FLUSH, QUEUES_MAX},
    fault::Fault,
    inflight::InflightTable,
    mark::Hazards,
    memory::{Area, Memory, REGIONS_MAX, require_seal},
    message::{Message, NEEDS_REPLY, kind},
    ring::{Chain, Layout, Ring},
    sys,
};
use crate::device::DeviceInfo;

pub(super) const LOGS_WRITES: u64 = 1 << 26;
const HAS_INDIRECT_DESCRIPTORS: u64 = 1 << 28;
pub(super) const HAS_EVENT_INDEX: u64 = 1 << 29;
const HAS_PROTOCOL_FEATURES: u64 = 1 << 30;
const IS_VERSION_1: u64 = 1 << 32;
const FEATURES: u64 =
    LOGS_WRITES | HAS_INDIRECT_DESCRIPTORS | HAS_EVENT_INDEX | HAS_PROTOCOL_FEATURES | IS_VERSION_1;

/// `MQ`, `LOG_SHMFD`, `REPLY_ACK`, `BACKEND_REQ`, `CONFIG`, `INFLIGHT_SHMFD` and `STATUS`.
/// With `STATUS`, QEMU awaits a reply between starting the rings and running the guest.
const PROTOCOL_FEATURES: u64 = 1 | 1 << 1 | 1 << 3 | 1 << 5 | 1 << 9 | 1 << 12 | 1 << 16;
const CONFIGURE_MEM_SLOTS: u64 = 1 << 15;
/// A bit of the device's status.
const DRIVER_OK: u64 = 4;
/// A flag of `SET_VRING_ADDR`.
const LOGS_USED_RING: u32 = 1;

/// How the front end is asked to describe the guest's memory.
#[derive(Clone, Copy, Default)]
pub(super) enum MemoryUpdates {
    /// At most eight regions, all of them at each start. This works even if QEMU has missed a restart of the gateway.
    Table,
    /// Any number of regions, each sent once.
    #[default]
    Slots,
}

pub(super) struct Request {
    pub(super) origin: Origin,
    pub(super) command: Command,
    /// Set for a driver that cannot flush.
    pub(super) fua: bool,
}

/// The destination of a request's result.
pub(super) struct Origin {
    queue: usize,
    /// `None` for the flush that ends the queue's stop.
    piece: Option<Piece>,
}

/// A request of the guest, or a part of a long one.
struct Piece {
    head: u16,
    chain: Chain,
    /// The positions of this piece and of the next in the request's data.
    skip: usize,
    next: Option<usize>,
}

impl Origin {
    pub(super) fn is_guest(&self) -> bool {
        self.piece.is_some()
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Stopped,
    Started,
    /// `GET_VRING_BASE` awaits its reply. A migration carries only the ring's indices, so no request may be in flight.
    Draining,
    /// The next writer may be another host, which must find every completed write.
    Flushing,
}

#[derive(Default)]
struct Queue {
    layout: Layout,
    phase: Phase,
    is_disabled: bool,
    /// `None` while the queue is stopped, and from a fault until the guest restarts the queue.
    ring: Option<Ring>,
    /// The ring of a stopped queue, until the device's last queue has stopped too.
    stopped_ring: Option<Ring>,
    /// The next pieces of long requests.
    pieces: Vec<Piece>,
    kick: Option<AsyncFd<OwnedFd>>,
    call: Option<OwnedFd>,
    error: Option<OwnedFd>,
    running: usize,
}

impl Queue {
    fn take_ring(&mut self) -> Option<Ring> {
        self.kick = None;
        self.pieces.clear();
        let ring = self.ring.take()?;
        self.layout.base = ring.next_available;
        Some(ring)
    }

    /// The connection stays open, because QEMU would reconnect and present the same ring again.
    fn fail(&mut self, export: &str, fault: &Fault) {
        tracing::warn!(export, %fault, "a queue is broken until the guest resets its device");
        self.take_ring();
        signal(self.error.as_ref());
    }

    /// Returns the next request of the guest.
    fn pop(
        &mut self,
        memory: &Memory,
        size_bytes: u64,
        spare: &mut Vec<Chain>,
    ) -> Result<Option<(Piece, Command)>, Fault> {
        let Some(mut piece) = self.pop_piece(memory, spare)? else { return Ok(None) };
        let command = block::parse(&piece.chain, piece.skip, memory, size_bytes)?;
        piece.next = command.next_piece(&piece.chain, piece.skip);
        Ok(Some((piece, command)))
    }

    fn pop_piece(
        &mut self,
        memory: &Memory,
        spare: &mut Vec<Chain>,
    ) -> Result<Option<Piece>, Fault> {
        if let Some(piece) = self.pieces.pop() {
            return Ok(Some(piece));
        }
        let Some(ring) = &mut self.ring else { return Ok(None) };
        let is_open = match self.phase {
            Phase::Started => !self.is_disabled,
            Phase::Draining => ring.has_resubmissions(),
            Phase::Stopped | Phase::Flushing => false,
        };
        let Some(head) = (if is_open { ring.pop(memory)? } else { None }) else { return Ok(None) };
        let mut chain = spare.pop().unwrap_or_default();
        ring.walk(memory, head, &mut chain)?;
        Ok(Some(Piece { head, chain, skip: 0, next: None }))
    }
}

/// A full counter has already signalled, and a broken descriptor affects only its own front end.
fn signal(event: Option<&OwnedFd>) {
    if let Some(event) = event {
        rustix::io::write(event, &1_u64.to_ne_bytes()).ok();
    }
}

/// How far a connection has come with its guest.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Arrival {
    /// No queue has stopped yet, so a ring that starts may come from another QEMU process.
    #[default]
    Possible,
    Over,
    /// The front end gets no more replies. After an error or a disconnection, QEMU would run the guest.
    Refused,
}

#[derive(Default)]
pub(super) struct Device {
    /// The export's name, for the log.
    name: String,
    /// Whether the front end may share unsealed memory. A process of the gateway's user can kill the gateway anyway.
    is_trusted: bool,
    features: u64,
    /// Zero if the front end reports none.
    status: u64,
    arrival: Arrival,
    pub(super) hazards: Hazards,
    /// The result of [`Self::may_save_stale_index`] at the last tick.
    had_stale_index: bool,
    memory: Memory,
    pub(super) memory_updates: MemoryUpdates,
    inflight: Option<InflightTable>,
    queues: Vec<Queue>,
    /// The queue that is served first. It rotates, so that a busy queue cannot starve the others.
    first_queue: usize,
    /// Chains of finished requests, kept for their allocations.
    spare_chains: Vec<Chain>,
    /// The channel for messages to the front end.
    channel: Option<OwnedFd>,
    /// The size that the front end has read on this connection. QEMU reads none when it reconnects.
    reported_bytes: Option<u64>,
}

impl Device {
    pub(super) fn new(name: String, is_trusted: bool) -> Self {
        Self { name, is_trusted, ..Self::default() }
    }

    /// Returns the reply, if one is due now.
    pub(super) fn handle(
        &mut self,
        message: Message,
        info: DeviceInfo,
    ) -> Result<Option<Message>, Fault> {
        if self.arrival == Arrival::Refused {
            return Ok(None);
        }
        let Message { kind, flags, payload, mut files } = message;
        let maps_files = matches!(
            kind,
            kind::SET_MEM_TABLE | kind::ADD_MEM_REG | kind::SET_LOG_BASE | kind::SET_INFLIGHT_FD
        );
        if maps_files && !self.is_trusted {
            files.iter().try_for_each(require_seal)?;
        }
        let mut body = &payload[..];
        let number = |value: u64| Ok(Some(Message::reply(kind, value.to_ne_bytes())));
        match kind {
            kind::GET_FEATURES => return number(FEATURES | block::features(info)),
            kind::GET_PROTOCOL_FEATURES => {
                return number(match self.memory_updates {
                    MemoryUpdates::Table => PROTOCOL_FEATURES,
                    MemoryUpdates::Slots => PROTOCOL_FEATURES | CONFIGURE_MEM_SLOTS,
                });
            }
            kind::GET_QUEUE_NUM => return number(QUEUES_MAX.into()),
            kind::GET_MAX_MEM_SLOTS => return number(REGIONS_MAX as u64),
            kind::GET_STATUS => return number(self.status),
            kind::SET_STATUS => self.status = body.try_get_u64_ne()?,
            kind::GET_CONFIG => return self.read_config(body, info.size_bytes).map(Some),
            kind::GET_INFLIGHT_FD => return create_inflight_table(body).map(Some),
            kind::GET_VRING_BASE => {
                let queue = self.queue(body.try_get_u32_ne()?)?;
                if matches!(queue.phase, Phase::Draining | Phase::Flushing) {
                    return Err(Fault::Message("the queue is already stopping"));
                }
                queue.phase = Phase::Draining;
                self.arrival = Arrival::Over;
                self.hazards.may_be_paused = false;
                return Ok(None);
            }
            kind::SET_LOG_BASE => {
                self.memory.set_log(map_table(&mut body, files.pop())?)?;
                return number(0);
            }
            kind::SET_OWNER
            | kind::RESET_OWNER
            | kind::SET_PROTOCOL_FEATURES
            | kind::SET_LOG_FD => {}
            kind::SET_FEATURES => {
                self.features = body.try_get_u64_ne()?;
                self.memory.is_logging = self.features & LOGS_WRITES != 0;
                // QEMU abandons its log when it stops the device, and sends the next log after starting the rings.
                if self.queues.iter().all(|queue| queue.phase == Phase::Stopped) {
                    self.memory.log = None;
                }
            }
            kind::SET_BACKEND_REQ_FD => self.channel = files.pop(),
            kind::SET_INFLIGHT_FD => {
                let area = map_table(&mut body, files.pop())?;
                let _queues = body.try_get_u16_ne()?;
                let entries = body.try_get_u16_ne()?;
                self.inflight = Some(InflightTable { area, entries });
            }
            kind::SET_MEM_TABLE | kind::ADD_MEM_REG | kind::REM_MEM_REG => {
                self.change_memory(kind, body, files)?;
            }
            kind::SET_VRING_KICK | kind::SET_VRING_CALL | kind::SET_VRING_ERR => {
                self.set_event(kind, (body.try_get_u64_ne()? as u8).into(), files.pop())?;
            }
            kind::SET_VRING_NUM
            | kind::SET_VRING_BASE
            | kind::SET_VRING_ENABLE
            | kind::SET_VRING_ADDR => self.configure_queue(kind, body)?,
            _ => return Err(Fault::Unsupported(kind)),
        }
        if flags & NEEDS_REPLY == 0 { Ok(None) } else { number(0) }
    }

    fn queue(&mut self, index: u32) -> Result<&mut Queue, Fault> {
        if index >= QUEUES_MAX.into() {
            return Err(Fault::Message("the queue index is out of range"));
        }
        let index = index as usize;
        self.queues.resize_with(self.queues.len().max(index + 1), Queue::default);
        Ok(&mut self.queues[index])
    }

    fn read_config(&mut self, mut body: &[u8], size_bytes: u64) -> Result<Message, Fault> {
        let header = [body.try_get_u32_ne()?, body.try_get_u32_ne()?, body.try_get_u32_ne()?];
        let [offset, len, _flags] = header.map(|word| word as usize);
        if offset + len > CONFIG_BYTES {
            return Err(Fault::Message("the range is outside the configuration space"));
        }
        self.reported_bytes = Some(size_bytes);
        let header = header.map(u32::to_ne_bytes);
        let config = block::config(size_bytes);
        let payload = [header.as_flattened(), &config[offset..offset + len]].concat();
        Ok(Message::reply(kind::GET_CONFIG, payload))
    }

    fn change_memory(
        &mut self,
        kind: u32,
        mut body: &[u8],
        files: Vec<OwnedFd>,
    ) -> Result<(), Fault> {
        let count = body.try_get_u32_ne()?;
        let _padding = body.try_get_u32_ne()?;
        if kind == kind::REM_MEM_REG {
            self.memory.remove(Some(body.try_get_u64_ne()?));
            return Ok(());
        }
        if files.len() != if kind == kind::SET_MEM_TABLE { count as usize } else { 1 } {
            return Err(Fault::Message("each memory region needs one descriptor"));
        }
        if kind == kind::SET_MEM_TABLE {
            self.memory.remove(None);
        }
        for file in files {
            let guest_address = body.try_get_u64_ne()?;
            let len = body.try_get_u64_ne()?;
            let user_address = body.try_get_u64_ne()?;
            let offset = body.try_get_u64_ne()?;
            self.memory.add(guest_address, user_address, Area::map(file, offset, len)?)?;
        }
        Ok(())
    }

    fn configure_queue(&mut self, kind: u32, mut body: &[u8]) -> Result<(), Fault> {
        let Queue { layout, ring, is_disabled, .. } = self.queue(body.try_get_u32_ne()?)?;
        let value = body.try_get_u32_ne()?;
        match kind {
            kind::SET_VRING_NUM => layout.size = value,
            kind::SET_VRING_BASE => layout.base = value as u16,
            kind::SET_VRING_ENABLE => *is_disabled = value == 0,
            _ => {
                layout.descriptors = body.try_get_u64_ne()?;
                (layout.used, layout.available) = (body.try_get_u64_ne()?, body.try_get_u64_ne()?);
                layout.log_address =
                    (value & LOGS_USED_RING != 0).then_some(body.try_get_u64_ne()?);
                // A migration repeats this message for a running ring, only to start or stop logging.
                if let Some(ring) = ring {
                    ring.log_address = layout.log_address;
                }
            }
        }
        Ok(())
    }

    fn set_event(&mut self, kind: u32, index: u32, file: Option<OwnedFd>) -> Result<(), Fault> {
        if let Some(file) = &file {
            rustix::io::ioctl_fionbio(file, true)?;
        }
        let queue = self.queue(index)?;
        match kind {
            kind::SET_VRING_CALL => {
                queue.call = file;
                queue.ring.iter_mut().for_each(|ring| ring.owes_interrupt = true);
            }
            kind::SET_VRING_ERR => queue.error = file,
            _ => {
                let file = file.ok_or(Fault::Message("a queue needs a descriptor for kicks"))?;
                queue.kick = Some(sys::watch(file)?);
                if queue.phase == Phase::Stopped {
                    self.start(index as usize);
                }
            }
        }
        Ok(())
    }

    /// Starts a queue without waiting for its first kick, which an earlier connection may have received.
    fn start(&mut self, index: usize) {
        let queue = &mut self.queues[index];
        let has_event_index = self.features & HAS_EVENT_INDEX != 0;
        let inflight = self.inflight.as_ref().map(|table| (table, index));
        queue.phase = Phase::Started;
        queue.stopped_ring = None;
        let is_first = self.arrival == Arrival::Possible;
        // QEMU 7.2 overlooks a disconnection while its device is stopped, and then every later one.
        let has_skipped_handshake = self.status != 0 && self.channel.is_none();
        if has_skipped_handshake && index == 0 {
            tracing::warn!(
                export = self.name,
                "QEMU has missed a restart of the gateway; until the guest migrates or QEMU restarts, the guest sees no resize, and must be paused and resumed after each further restart"
            );
        }
        self.hazards.may_be_paused =
            is_first && self.reported_bytes.is_none() && !has_skipped_handshake;
        match Ring::start(&queue.layout, &self.memory, has_event_index, inflight, is_first) {
            Ok(ring) => queue.ring = Some(ring),
            Err(fault @ Fault::UnsafeImage) => {
                tracing::error!(
                    export = self.name,
                    %fault,
                    "blocking a guest that is unsafe to run; destroy it on this host, and resume it on the source or boot it again"
                );
                self.arrival = Arrival::Refused;
            }
            Err(fault) => queue.fail(&self.name, &fault),
        }
    }

    /// Arranges a wake-up at the next kick. Readiness is edge-triggered, so the counters need not be read.
    pub(super) fn poll_kicks(&self, cx: &mut Context<'_>) -> Result<(), Fault> {
        for kick in self.queues.iter().filter_map(|queue| queue.kick.as_ref()) {
            while let Poll::Ready(mut readiness) = kick.poll_read_ready(cx)? {
                if readiness.ready().is_read_closed() {
                    return Err(Fault::Message("the descriptor for kicks is closed"));
                }
                readiness.clear_ready();
            }
        }
        Ok(())
    }

    /// No request may run before all rings have been checked, because a write would take the lock from the source.
    fn is_suspended(&self) -> bool {
        let is_starting = self.status != 0 && self.status & DRIVER_OK == 0;
        self.memory.awaits_log()
            || self.arrival == Arrival::Refused
            || self.arrival == Arrival::Possible && is_starting
    }

    /// Passes requests to `start` until none is left, or until `start` returns false.
    pub(super) fn take(&mut self, size_bytes: u64, mut start: impl FnMut(Request) -> bool) {
        if self.is_suspended() {
            return;
        }
        let count = self.queues.len();
        let fua = self.features & HAS_FLUSH == 0;
        for index in (self.first_queue..count).chain(0..self.first_queue) {
            let queue = &mut self.queues[index];
            loop {
                let (piece, command) =
                    match queue.pop(&self.memory, size_bytes, &mut self.spare_chains) {
                        Ok(Some((piece, command))) => (Some(piece), command),
                        Ok(None) if queue.phase == Phase::Draining && queue.running == 0 => {
                            queue.phase = Phase::Flushing;
                            (None, Command::Flush)
                        }
                        Ok(None) => break,
                        Err(fault) => {
                            queue.fail(&self.name, &fault);
                            continue;
                        }
                    };
                queue.running += 1;
                if !start(Request { origin: Origin { queue: index, piece }, command, fua }) {
                    self.first_queue = (index + 1) % count;
                    return;
                }
            }
        }
    }

    /// Whether [`take`](Self::take) can start the flush of a stopping queue, or the next piece of a long request.
    pub(super) fn has_follow_up(&self) -> bool {
        let is_drained = |queue: &Queue| queue.phase == Phase::Draining && queue.running == 0;
        !self.is_suspended()
            && self.queues.iter().any(|queue| is_drained(queue) || !queue.pieces.is_empty())
    }

    /// Records a result. Returns the reply to `GET_VRING_BASE` if the request was the flush of a stopping queue.
    pub(super) fn complete(
        &mut self,
        origin: Origin,
        result: Result<Bytes, Failure>,
    ) -> Option<Message> {
        let queue = &mut self.queues[origin.queue];
        queue.running -= 1;
        let Some(Piece { head, chain, skip, next }) = origin.piece else {
            return self.stop(origin.queue, result.is_ok());
        };
        let ring = queue.ring.as_mut()?;
        let copied = result.and_then(|data| block::deliver(&chain, skip, &self.memory, &data));
        if let Some(skip) = next.filter(|_| copied.is_ok()) {
            queue.pieces.push(Piece { head, chain, skip, next: None });
            return None;
        }
        let written = block::respond(&chain, &self.memory, copied);
        if let Err(fault) = written.and_then(|bytes| ring.push(head, bytes)) {
            queue.fail(&self.name, &fault);
        }
        self.spare_chains.push(chain);
        None
    }

    /// Stops a drained queue, and returns the reply to `GET_VRING_BASE`.
    fn stop(&mut self, index: usize, is_flushed: bool) -> Option<Message> {
        self.hazards.has_lost_writes |= !is_flushed;
        // The reply cannot carry an error, and QEMU completes a migration even after a disconnection.
        if !is_flushed && self.memory.is_logging {
            tracing::error!(
                export = self.name,
                "blocking a migration, because the guest's writes may be lost; destroy and restart the guest"
            );
            return None;
        }
        let queue = &mut self.queues[index];
        queue.stopped_ring = queue.take_ring();
        queue.phase = Phase::Stopped;
        let state = [index as u32, queue.layout.base.into()].map(u32::to_ne_bytes);
        // QEMU reads the log only after the last queue has stopped.
        if self.queues.iter().all(|queue| queue.phase == Phase::Stopped) {
            for queue in &mut self.queues {
                if let Some(mut ring) = queue.stopped_ring.take()
                    && let Err(fault) = ring.set_mark(&self.memory, self.hazards.has_lost_writes)
                {
                    queue.fail(&self.name, &fault);
                }
            }
        }
        Some(Message::reply(kind::GET_VRING_BASE, state.as_flattened()))
    }

    /// Shows all completed requests to the guest, with at most one interrupt per queue.
    pub(super) fn publish(&mut self) {
        if self.memory.awaits_log() {
            return;
        }
        if self.hazards.may_be_paused && self.rings().any(Ring::has_seen_guest) {
            self.hazards.may_be_paused = false;
        }
        for queue in &mut self.queues {
            match queue.ring.as_mut().map(|ring| ring.publish(&self.memory, self.hazards)) {
                Some(Ok(true)) => signal(queue.call.as_ref()),
                Some(Err(fault)) => queue.fail(&self.name, &fault),
                Some(Ok(false)) | None => {}
            }
        }
    }

    fn rings(&self) -> impl Iterator<Item = &Ring> {
        self.queues.iter().filter_map(|queue| queue.ring.as_ref())
    }

    /// Whether the device has answered the backlog of a guest that seems paused. QEMU would save that guest with the
    /// index from before those answers, and then reject the image.
    fn may_save_stale_index(&self) -> bool {
        let has_advanced = |queue: &Queue| {
            queue.ring.as_ref().is_some_and(|ring| ring.next_available != queue.layout.base)
        };
        self.hazards.may_be_paused
            && self.queues.iter().any(has_advanced)
            && self.queues.iter().all(|queue| queue.running == 0 && queue.pieces.is_empty())
            && self.rings().all(|ring| !ring.is_marked && !ring.has_seen_guest())
    }

    /// Whether to disconnect, which makes QEMU read the indices again. Call it at each tick: a running guest has the
    /// time between two calls to react to its answers.
    pub(super) fn needs_reconnection(&mut self) -> bool {
        let is_stale = self.may_save_stale_index();
        std::mem::replace(&mut self.had_stale_index, is_stale) && is_stale
    }

    /// Periodic work. QEMU ignores a new size while its device is stopped, so the message repeats until QEMU reads the size.
    pub(super) fn tick(&mut self, size_bytes: u64) {
        self.memory.unmap_removed();
        let is_running = self.queues.iter().any(|queue| queue.phase == Phase::Started);
        if let Some(channel) = &self.channel
            && is_running
            && !self.is_suspended()
            && self.reported_bytes != Some(size_bytes)
            && let Err(error) =
                (Message { kind: kind::CONFIG_CHANGE, ..Message::default() }).send(channel)
        {
            tracing::debug!(export = self.name, %error, "cannot announce the new size");
        }
    }

    /// Unmapping the last reference to a large guest's memory can take seconds, so another thread does it.
    pub(super) fn release(self) {
        let Self { queues, memory, .. } = self;
        drop(queues);
        drop(tokio::task::spawn_blocking(move || drop(memory)));
    }
}

/// Maps the log or the in-flight table, whose messages both start with a size and an offset.
fn map_table(body: &mut &[u8], file: Option<OwnedFd>) -> Result<Area, Fault> {
    let len = body.try_get_u64_ne()?;
    let offset = body.try_get_u64_ne()?;
    Area::map(file.ok_or(Fault::Message("the descriptor is missing"))?, offset, len)
}

fn create_inflight_table(body: &[u8]) -> Result<Message, Fault> {
    // The reply repeats everything after the size and the offset, including the front end's padding.
    let shape = body.get(16..).unwrap_or_default();
    let mut fields = shape;
    let (file, bytes) = InflightTable::create(fields.try_get_u16_ne()?, fields.try_get_u16_ne()?)?;
    let payload = [[bytes, 0].map(u64::to_ne_bytes).as_flattened(), shape].concat();
    Ok(Message { files: vec![file], ..Message::reply(kind::GET_INFLIGHT_FD, payload) })
}
