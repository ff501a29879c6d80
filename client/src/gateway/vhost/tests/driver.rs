//! A front end and a guest driver in one, with a single queue. It shares its thread with the back end.

use std::{
    future::{pending, poll_fn},
    os::{fd::OwnedFd, unix::net::UnixStream},
    rc::Rc,
    time::Duration,
};

use bytes::Buf as _;
use rustix::{
    event::{EventfdFlags, eventfd},
    fs::{MemfdFlags, ftruncate, memfd_create},
};
use tokio::{
    task::{JoinHandle, spawn_local},
    time::sleep,
};

use crate::{
    device::LocalBlockDevice,
    gateway::{
        Export, GatewayMetrics,
        vhost::{
            block::HAS_FLUSH,
            connection::{Disk, Ended, serve},
            device::{HAS_EVENT_INDEX, MemoryUpdates},
            memory::Area,
            message::{Message, NEEDS_REPLY, Socket, kind},
            ring::{HAS_NEXT, IS_WRITABLE},
        },
    },
};

pub(super) const MEMORY_BYTES: u64 = 1 << 20;
pub(super) const QUEUE_SIZE: u16 = 32;
pub(super) const FEATURES: u64 = HAS_FLUSH | HAS_EVENT_INDEX;
// Guest addresses. The descriptor table is at zero.
pub(super) const AVAILABLE: u64 = 0x1000;
pub(super) const USED: u64 = 0x2000;
pub(super) const BUFFERS: u64 = 0x1_0000;
/// The front end's address of the guest's memory.
const USER: u64 = 0x7000_0000;

/// An address, a length, flags and the next index.
pub(super) type Descriptor = (u64, u32, u16, u16);

pub(super) fn shared_file(bytes: u64) -> (OwnedFd, Area) {
    let file = memfd_create("test", MemfdFlags::CLOEXEC).unwrap();
    ftruncate(&file, bytes).unwrap();
    (file.try_clone().unwrap(), Area::map(file, 0, bytes).unwrap())
}

pub(super) fn words(values: &[u64]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_ne_bytes()).collect()
}

/// Two 32-bit fields as one of [`words`].
pub(super) fn pair(first: u32, second: u32) -> u64 {
    [first, second].map(u32::to_ne_bytes).as_flattened().get_u64_ne()
}

pub(super) fn header(kind: u32, sector: u64) -> Vec<u8> {
    [u64::from(kind), sector].map(u64::to_le_bytes).concat()
}

/// Lets the back end do all the work that needs no timer. The clock is paused, so it advances only in an idle runtime.
pub(super) async fn settle() {
    for _ in 0..10 {
        sleep(Duration::from_millis(1)).await;
    }
}

pub(super) fn spawn_back_end<D: LocalBlockDevice>(disk: Disk<D>) -> (Socket, JoinHandle<Ended>) {
    let (own, other) = UnixStream::pair().unwrap();
    let metrics = GatewayMetrics::default();
    let task = spawn_local(serve(other.into(), disk, MemoryUpdates::Slots, metrics, pending()));
    (Socket::new(own.into()).unwrap(), task)
}

pub(super) fn disk<D: LocalBlockDevice>(device: D) -> Disk<D> {
    Disk::Export(Rc::new(Export::new("disk", "", device)))
}

pub(super) struct Driver {
    pub(super) socket: Socket,
    pub(super) back_end: JoinHandle<Ended>,
    file: OwnedFd,
    pub(super) memory: Area,
    /// The reply to `GET_INFLIGHT_FD`, which outlasts a connection.
    pub(super) inflight: Option<Message>,
    kick: OwnedFd,
    pub(super) call: OwnedFd,
    pub(super) error: OwnedFd,
    next_used: u16,
}

impl Driver {
    /// Starts a queue whose indices are at `index`, as after a migration.
    pub(super) async fn start<D: LocalBlockDevice>(disk: Disk<D>, index: u16) -> Self {
        let (socket, back_end) = spawn_back_end(disk);
        let (file, memory) = shared_file(MEMORY_BYTES);
        let [kick, call, error] = [(); 3].map(|()| eventfd(0, EventfdFlags::NONBLOCK).unwrap());
        let mut driver = Self {
            socket,
            back_end,
            file,
            memory,
            inflight: None,
            kick,
            call,
            error,
            next_used: 0,
        };
        driver.reset(index).await;
        driver
    }

    /// Restarts a stopped queue with empty rings.
    pub(super) async fn reset(&mut self, index: u16) {
        for ring in [AVAILABLE, USED] {
            self.write(ring, &[[0; 2], index.to_le_bytes()].concat());
        }
        self.inflight = None;
        self.next_used = index;
        self.set_up(FEATURES).await;
    }

    /// Kills the back end, and connects to a new one.
    pub(super) async fn reconnect<D: LocalBlockDevice>(&mut self, disk: Disk<D>, features: u64) {
        self.back_end.abort();
        (self.socket, self.back_end) = spawn_back_end(disk);
        self.set_up(features).await;
    }

    /// Like QEMU after a crash, this resumes at the used index.
    pub(super) async fn set_up(&mut self, features: u64) {
        self.call(kind::SET_FEATURES, &[features], None).await;
        if self.inflight.is_none() {
            let shape = [1, QUEUE_SIZE, 0, 0].map(u16::to_ne_bytes).as_flattened().get_u64_ne();
            self.inflight = Some(self.call(kind::GET_INFLIGHT_FD, &[0, 0, shape], None).await);
        }
        let Message { payload, files, .. } = self.inflight.as_ref().unwrap();
        let mut payload = &payload[..];
        let fields = [(); 3].map(|()| payload.get_u64_ne());
        let table = files[0].try_clone().ok();
        self.call(kind::SET_INFLIGHT_FD, &fields, table).await;
        let region = [pair(1, 0), 0, MEMORY_BYTES, USER, 0];
        self.call(kind::SET_MEM_TABLE, &region, self.file.try_clone().ok()).await;
        self.call(kind::SET_VRING_NUM, &[pair(0, QUEUE_SIZE.into())], None).await;
        self.call(kind::SET_VRING_BASE, &[pair(0, self.used_index().into())], None).await;
        let addresses = [pair(0, 1), USER, USER + USED, USER + AVAILABLE, USED];
        self.call(kind::SET_VRING_ADDR, &addresses, None).await;
        self.call(kind::SET_VRING_ERR, &[0], self.error.try_clone().ok()).await;
        self.call(kind::SET_VRING_CALL, &[0], self.call.try_clone().ok()).await;
        self.call(kind::SET_VRING_KICK, &[0], self.kick.try_clone().ok()).await;
    }

    pub(super) fn send(&self, kind: u32, fields: &[u64], file: Option<OwnedFd>) {
        let payload = words(fields);
        let files = file.into_iter().collect();
        Message { kind, flags: NEEDS_REPLY, payload, files }.send(&self.socket.file).unwrap();
    }

    pub(super) async fn receive(&mut self) -> Message {
        let received = poll_fn(|cx| self.socket.poll_receive(cx));
        tokio::time::timeout(Duration::from_mins(1), received).await.expect("a reply").unwrap()
    }

    pub(super) async fn call(
        &mut self,
        kind: u32,
        fields: &[u64],
        file: Option<OwnedFd>,
    ) -> Message {
        self.send(kind, fields, file);
        let reply = self.receive().await;
        assert_eq!(reply.kind, kind);
        reply
    }

    pub(super) fn write(&self, address: u64, data: &[u8]) {
        self.memory.slice(address as usize, data.len()).unwrap().copy_from(data);
    }

    pub(super) fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut data = vec![0; len];
        self.memory.slice(address as usize, len).unwrap().copy_to(&mut data);
        data
    }

    pub(super) fn write_descriptors(&self, table: u64, descriptors: &[Descriptor]) {
        for (at, (address, len, flags, next)) in (table..).step_by(16).zip(descriptors) {
            let fields = [
                &address.to_le_bytes()[..],
                &len.to_le_bytes(),
                &flags.to_le_bytes(),
                &next.to_le_bytes(),
            ];
            self.write(at, &fields.concat());
        }
    }

    /// Makes chains available, and kicks only if the back end has asked for that.
    pub(super) fn offer(&self, heads: &[u16]) {
        let load = |address: u64| self.memory.load(address as usize).unwrap();
        let old = load(AVAILABLE + 2);
        let count = heads.len() as u16;
        for (step, head) in (0..).zip(heads) {
            let slot = u64::from(old.wrapping_add(step) % QUEUE_SIZE);
            self.write(AVAILABLE + 4 + 2 * slot, &head.to_le_bytes());
        }
        self.write(AVAILABLE + 2, &old.wrapping_add(count).to_le_bytes());
        if load(USED + 4 + 8 * u64::from(QUEUE_SIZE)).wrapping_sub(old) < count {
            rustix::io::write(&self.kick, &1_u64.to_ne_bytes()).unwrap();
        }
    }

    /// The pages of the header, the data and the status of the request in `slot`.
    pub(super) fn pages(slot: u16) -> [u64; 3] {
        [0, 1, 2].map(|page| BUFFERS + (3 * u64::from(slot) + page) * 4096)
    }

    /// Offers a request of three descriptors, with the `input` that follows its header or with room for `output` bytes.
    pub(super) fn submit(&self, slot: u16, kind: u32, sector: u64, input: &[u8], output: u32) {
        let [first, data, status] = Self::pages(slot);
        let head = 3 * slot;
        self.write(first, &header(kind, sector));
        self.write(data, input);
        self.write(status, &[0xff]);
        let (len, access) =
            if input.is_empty() { (output, IS_WRITABLE) } else { (input.len() as u32, 0) };
        let chain = [
            (first, 16, HAS_NEXT, head + 1),
            (data, len, access | HAS_NEXT, head + 2),
            (status, 1, IS_WRITABLE, 0),
        ];
        self.write_descriptors(16 * u64::from(head), &chain);
        self.offer(&[head]);
    }

    fn used_index(&self) -> u16 {
        self.memory.load(USED as usize + 2).unwrap()
    }

    /// Returns the heads that were used since the last call, and asks for an interrupt at the next.
    pub(super) async fn used(&mut self) -> Vec<u16> {
        settle().await;
        let mut heads = Vec::new();
        while self.next_used != self.used_index() {
            let entry = USED + 4 + 8 * u64::from(self.next_used % QUEUE_SIZE);
            heads.push(self.memory.load(entry as usize).unwrap());
            self.next_used = self.next_used.wrapping_add(1);
        }
        self.write(AVAILABLE + 4 + 2 * u64::from(QUEUE_SIZE), &self.next_used.to_le_bytes());
        heads
    }

    /// Like [`used`](Self::used), but returns the slot and the status of each submitted request.
    pub(super) async fn answers(&mut self) -> Vec<(u16, u8)> {
        let slots = self.used().await.into_iter().map(|head| head / 3);
        slots.map(|slot| (slot, self.read(Self::pages(slot)[2], 1)[0])).collect()
    }
}

/// The number of signals since the last call.
pub(super) fn signals(event: &OwnedFd) -> u64 {
    let mut count = [0; 8];
    rustix::io::read(event, &mut count).map_or(0, |_| u64::from_ne_bytes(count))
}
