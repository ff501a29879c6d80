//! A switch for Ethernet frames in user space: each place's `eth0` is a TAP device whose frames pass here.
//!
//! ```text
//! namespace meta-1: eth0 (TAP) ┐
//! namespace ...                ┼── switch ── TAP of the harness (clients)
//! ```
//!
//! The switch learns source addresses and floods frames to unknown ones. The [`Wire`] settings of both ports
//! determine a frame's delay, reordering, duplication and corruption.
#![allow(unsafe_code, reason = "creates tap devices with an ioctl")]

use std::{
    collections::{BTreeMap, BinaryHeap},
    fs::{self, File},
    io,
    os::fd::OwnedFd,
    path::Path,
    sync::{
        Arc, Condvar, Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use rand::{SeedableRng as _, rngs::StdRng};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use super::wire::{Happened, Passage, Wire, corrupted};

/// `TUNSETIFF` of `linux/if_tun.h`: names a TAP device.
const TUNSETIFF: rustix::ioctl::Opcode = 0x4004_54ca;
/// `IFF_TAP | IFF_NO_PI` of `linux/if_tun.h`: Ethernet frames without a packet information header.
const TAP: u16 = 0x1002;
/// Longest frame, bytes; larger than any that is sent.
const FRAME_BYTES: usize = 16 << 10;
/// Maximum number of queued frames. Further frames are dropped.
const FRAMES_MAX: usize = 16_384;
/// Interval between checks for shutdown.
const POLL_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// Size in bytes of an Ethernet address.
const ADDRESS: usize = 6;

/// `struct ifreq` of linux/if.h, as `TUNSETIFF` reads it.
#[repr(C)]
struct Request {
    name: [u8; 16],
    flags: u16,
    rest: [u8; 22],
}

/// A delayed frame.
struct Late {
    due: Instant,
    to: usize,
    frame: Vec<u8>,
}

struct SwitchTables {
    ports: BTreeMap<[u8; ADDRESS], usize>,
    wires: Vec<Wire>,
    /// The ports whose frames are never corrupted.
    spared: Vec<usize>,
    /// For each port, the delivery time of the last frame that must stay in order.
    last_due: Vec<Instant>,
    late: BinaryHeap<Late>,
    happened: Happened,
    random: StdRng,
}

struct Shared {
    taps: Vec<OwnedFd>,
    /// Locked, because each port has its own thread.
    state: Mutex<SwitchTables>,
    changed: Condvar,
    is_over: AtomicBool,
}

/// A running switch, until it is dropped.
pub(super) struct Switch {
    shared: Arc<Shared>,
}

impl Switch {
    /// Starts a switch with a port for each device. `seed` determines the random choices.
    pub(super) fn start(taps: Vec<OwnedFd>, spared: Vec<usize>, seed: u64) -> io::Result<Self> {
        let now = Instant::now();
        let state = SwitchTables {
            ports: BTreeMap::new(),
            wires: vec![Wire::default(); taps.len()],
            spared,
            last_due: vec![now; taps.len()],
            late: BinaryHeap::new(),
            happened: Happened::default(),
            random: StdRng::seed_from_u64(seed),
        };
        let shared = Arc::new(Shared {
            taps,
            state: Mutex::new(state),
            changed: Condvar::new(),
            is_over: AtomicBool::new(false),
        });
        let start = |name: String, work: Box<dyn FnOnce() + Send>| {
            thread::Builder::new().name(name).spawn(work).map(drop)
        };
        for port in 0..shared.taps.len() {
            let own = shared.clone();
            start(format!("port-{port}"), Box::new(move || own.listen(port)))?;
        }
        let own = shared.clone();
        start("late-frames".to_owned(), Box::new(move || own.deliver_late()))?;
        Ok(Self { shared })
    }

    pub(super) fn set(&self, port: usize, wire: Wire) {
        self.shared.state().wires[port] = wire;
    }

    pub(super) fn happened(&self) -> Happened {
        self.shared.state().happened
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
        self.shared.changed.notify_all();
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, SwitchTables> {
        self.state.lock().expect("no panic while held")
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }

    /// Forwards frames from a port until the switch stops or the device disappears.
    fn listen(&self, port: usize) {
        let mut frame = vec![0; FRAME_BYTES];
        while !self.is_over() {
            let mut ready = [PollFd::new(&self.taps[port], PollFlags::IN)];
            match poll(&mut ready, Some(&POLL_INTERVAL)) {
                Ok(0) | Err(rustix::io::Errno::INTR) => continue,
                Ok(_) => {}
                Err(_) => return,
            }
            match rustix::io::read(&self.taps[port], &mut frame[..]) {
                Ok(len) => self.pass(port, &frame[..len]),
                Err(rustix::io::Errno::INTR | rustix::io::Errno::AGAIN) => {}
                // The device is gone with its namespace.
                Err(_) => return,
            }
        }
    }

    fn pass(&self, from: usize, frame: &[u8]) {
        let Some((to, rest)) = frame.split_first_chunk::<ADDRESS>() else { return };
        let Some((sender, _)) = rest.split_first_chunk::<ADDRESS>() else { return };
        let mut state = self.state();
        state.ports.insert(*sender, from);
        let known = state.ports.get(to).copied();
        let ports = known.map_or(0..self.taps.len(), |port| port..port + 1);
        for port in ports.filter(|port| *port != from) {
            let passage = state.draw(from, port);
            let damaged = passage.corrupts.then(|| corrupted(frame, &mut state.random)).flatten();
            state.happened.corrupted += u64::from(damaged.is_some());
            let frame = damaged.as_deref().unwrap_or(frame);
            if state.is_late(passage, port, frame) {
                self.changed.notify_one();
            } else {
                self.send(port, frame);
            }
        }
    }

    fn send(&self, port: usize, frame: &[u8]) {
        // A device that is down or full drops the frame, as a real network does.
        let _sent = rustix::io::write(&self.taps[port], frame);
    }

    fn deliver_late(&self) {
        let mut state = self.state();
        while !self.is_over() {
            let now = Instant::now();
            let wait = match state.late.peek() {
                Some(next) if next.due <= now => {
                    let next = state.late.pop().expect("just seen");
                    self.send(next.to, &next.frame);
                    continue;
                }
                Some(next) => next.due - now,
                None => Duration::from_millis(100),
            };
            state = self.changed.wait_timeout(state, wait).expect("no panic while held").0;
        }
    }
}

impl SwitchTables {
    /// Draws the faults of a frame between two ports.
    fn draw(&mut self, from: usize, to: usize) -> Passage {
        let out = self.wires[from];
        let into = self.wires[to];
        let mut passage = out.draw(&mut self.random).and(into.draw(&mut self.random));
        passage.corrupts &= !self.spared.contains(&from) && !self.spared.contains(&to);
        passage.count(&mut self.happened);
        passage
    }

    /// Delays or duplicates a frame. Returns true if the frame was queued for later delivery.
    fn is_late(&mut self, passage: Passage, to: usize, frame: &[u8]) -> bool {
        let now = Instant::now();
        let mut due = now + passage.delay;
        if !passage.overtaken {
            due = due.max(self.last_due[to] + Duration::from_nanos(1));
            self.last_due[to] = due;
        }
        if passage.twice {
            self.keep(due, to, frame);
        }
        if due > now {
            self.keep(due, to, frame);
        }
        due > now
    }

    fn keep(&mut self, due: Instant, to: usize, frame: &[u8]) {
        if self.late.len() < FRAMES_MAX {
            self.late.push(Late { due, to, frame: frame.to_vec() });
        }
    }
}

/// Reversed, so that the max-heap yields the earliest frame first.
impl Ord for Late {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        other.due.cmp(&self.due)
    }
}

impl PartialOrd for Late {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Late {
    fn eq(&self, other: &Self) -> bool {
        self.due == other.due
    }
}

impl Eq for Late {}

/// Creates a TAP device, optionally inside a namespace. Closing it removes the device.
pub(super) fn tap(name: &str, namespace: Option<&Path>) -> io::Result<OwnedFd> {
    let make = || -> io::Result<OwnedFd> {
        if let Some(namespace) = namespace {
            let file = File::open(namespace)?;
            move_into_link_name_space(
                std::os::fd::AsFd::as_fd(&file),
                Some(LinkNameSpaceType::Network),
            )?;
        }
        let tap = fs::File::options().read(true).write(true).open("/dev/net/tun")?;
        let mut request = Request { name: [0; 16], flags: TAP, rest: [0; 22] };
        let bytes = name.as_bytes();
        if bytes.len() >= request.name.len() {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        request.name[..bytes.len()].copy_from_slice(bytes);
        // SAFETY: the kernel reads and writes one `ifreq` through the pointer, and `Request` has the size and layout of `ifreq`.
        unsafe {
            let set = rustix::ioctl::Updater::<TUNSETIFF, Request>::new(&mut request);
            rustix::ioctl::ioctl(&tap, set)?;
        }
        Ok(tap.into())
    };
    // Entering a namespace affects the calling thread, so use a temporary one.
    thread::scope(|scope| scope.spawn(make).join().expect("no panic"))
}
