//! Tests the device against an independent client, and against a driver that controls every byte of the rings.

mod contract;
mod driver;
mod malformed;
mod moves;

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    os::unix::net::UnixStream,
    rc::Rc,
    time::Duration,
};

use bytes::Buf as _;
use futures::FutureExt as _;
use tokio::{task::LocalSet, time::sleep};

use self::driver::{
    BUFFERS, Driver, FEATURES, MEMORY_BYTES, USED, disk, header, pair, settle, shared_file,
    signals, words,
};
use super::{
    block::{DISCARD, FLUSH, GET_ID, HAS_FLUSH, READ, WRITE, WRITE_ZEROES},
    connection::{Disk, Ended},
    device::{Device, LOGS_WRITES},
    fault::Fault,
    inflight::InflightTable,
    memory::Area,
    message::{Message, Socket, kind},
    ring::{HAS_NEXT, IS_INDIRECT, IS_WRITABLE},
};
use crate::{
    device::{DeviceInfo, Io, IoDone, LocalBlockDevice, MemDevice},
    error::{BlockError, Kind},
};

const DISK_BYTES: u64 = 1 << 20;
const SECTORS: u64 = DISK_BYTES / 512;
/// Longer than the delay of a retry, and than the interval between checks of the size.
const A_WHILE: Duration = Duration::from_secs(2);

fn run<T>(test: impl Future<Output = T>) -> T {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    LocalSet::new().block_on(&builder.enable_all().start_paused(true).build().unwrap(), test)
}

/// A device whose first sector fails on demand. It records the operations that succeed.
struct Scripted {
    inner: MemDevice,
    size_bytes: Cell<u64>,
    failure: Cell<Option<Kind>>,
    done: RefCell<Vec<Io>>,
}

fn scripted(failure: Option<Kind>) -> Rc<Scripted> {
    let inner = MemDevice::new(DISK_BYTES);
    let size_bytes = DISK_BYTES.into();
    Rc::new(Scripted { inner, size_bytes, failure: failure.into(), done: RefCell::default() })
}

struct Handle(Rc<Scripted>);

fn scripted_disk(device: &Rc<Scripted>) -> Disk<Handle> {
    disk(Handle(Rc::clone(device)))
}

impl LocalBlockDevice for Handle {
    fn info(&self) -> DeviceInfo {
        DeviceInfo { size_bytes: self.0.size_bytes.get(), ..self.0.inner.info() }
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + 'static {
        let device = Rc::clone(&self.0);
        async move {
            if let (Some(kind), Some((0, len))) = (device.failure.get(), io.range()) {
                return Err(BlockError::refused(kind, 0, len));
            }
            device.done.borrow_mut().push(io.clone());
            device.inner.submit(io).await
        }
    }
}

fn write(byte: u8, sector: u64, fua: bool) -> Io {
    Io::Write { offset: sector * 512, data: vec![byte; 512].into(), fua }
}

#[test]
fn a_batch_costs_one_interrupt_and_bad_requests_get_a_status() {
    run(async {
        let mut driver = Driver::start(scripted_disk(&scripted(None)), 0).await;
        let range =
            |sector: u64, flags: u64| [sector, flags << 32 | 8].map(u64::to_le_bytes).concat();
        settle().await;
        signals(&driver.call);
        driver.submit(0, READ, SECTORS, &[], 512);
        driver.submit(1, READ, u64::MAX, &[], 512);
        driver.submit(2, WRITE, 0, &[1; 100], 0);
        driver.submit(3, DISCARD, 0, &range(SECTORS - 7, 0), 0);
        driver.submit(4, WRITE, 0, &[], 512);
        driver.submit(5, DISCARD, 0, &range(0, 1), 0);
        driver.submit(6, 99, 0, &[], 0);
        driver.submit(7, WRITE_ZEROES, 0, &range(SECTORS - 8, 1), 0);
        driver.submit(8, GET_ID, 0, &[], 20);
        driver.submit(9, FLUSH, 0, &[], 0);
        let mut answers = driver.answers().await;
        answers.sort_unstable();
        assert_eq!(answers, (0..).zip([1, 1, 1, 1, 1, 2, 2, 0, 0, 0]).collect::<Vec<_>>());
        assert_eq!(driver.read(Driver::pages(8)[1], 5), b"disk\0");
        assert_eq!((signals(&driver.call), signals(&driver.error)), (1, 0));
    });
}

#[test]
fn a_request_beyond_the_advertised_limits_runs_in_pieces() {
    const TABLE: u64 = 0x4000;
    const BODY: u64 = 512 << 10;
    run(async {
        let mut driver = Driver::start(disk(MemDevice::new(40 << 20)), 0).await;
        let [_, tail, status] = Driver::pages(0);
        for (request, access, [body_byte, tail_byte]) in
            [(WRITE, 0, [1, 2]), (READ, IS_WRITABLE, [0, 0])]
        {
            driver.write(BUFFERS, &header(request, 8));
            driver.write(BODY, &vec![body_byte; BODY as usize]);
            driver.write(tail, &[tail_byte; 512]);
            driver.write(status, &[0xff]);
            // One buffer is repeated for 32 MiB, so the tail is the second piece.
            let mut chain = vec![(BUFFERS, 16, HAS_NEXT, 1)];
            chain.extend((2..66).map(|next| (BODY, BODY as u32, access | HAS_NEXT, next)));
            chain.extend([(tail, 512, access | HAS_NEXT, 66), (status, 1, IS_WRITABLE, 0)]);
            driver.write_descriptors(TABLE, &chain);
            driver.write_descriptors(0, &[(TABLE, 16 * 67, IS_INDIRECT, 0)]);
            driver.offer(&[0]);
            assert_eq!(driver.answers().await, [(0, 0)]);
        }
        assert!(driver.read(BODY, BODY as usize).iter().all(|&byte| byte == 1));
        assert_eq!(driver.read(tail, 512), [2; 512]);
        driver.submit(1, READ, 8 + (32 << 20) / 512, &[], 1024);
        assert_eq!(driver.answers().await, [(1, 0)]);
        assert_eq!(driver.read(Driver::pages(1)[1], 1024), [[2; 512], [0; 512]].concat());
    });
}

#[test]
fn requests_that_finish_out_of_order_run_exactly_once_across_crashes() {
    run(async {
        let device = scripted(Some(Kind::TimedOut));
        let mut driver = Driver::start(scripted_disk(&device), u16::MAX - 1).await;
        for (slot, sector) in [(3, 0), (1, 1), (0, 0), (2, 2)] {
            driver.submit(slot, WRITE, sector, &[slot as u8; 512], 0);
        }
        assert_eq!(driver.answers().await, [(1, 0), (2, 0)]);
        driver.reconnect(scripted_disk(&device), FEATURES).await;
        assert_eq!(driver.answers().await, []);
        device.failure.set(None);
        signals(&driver.call);
        driver.reconnect(scripted_disk(&device), FEATURES).await;
        assert_eq!(driver.answers().await, [(3, 0), (0, 0)]);
        assert_ne!(signals(&driver.call), 0);
        driver.reconnect(scripted_disk(&device), FEATURES & !HAS_FLUSH).await;
        driver.submit(4, WRITE, 4, &[4; 512], 0);
        assert_eq!(driver.answers().await, [(4, 0)]);
        let writes = [(1, 1, false), (2, 2, false), (3, 0, false), (0, 0, false), (4, 4, true)];
        assert_eq!(
            *device.done.borrow(),
            writes.map(|(byte, sector, fua)| write(byte, sector, fua))
        );
    });
}

#[test]
fn a_stop_waits_for_a_held_write_and_then_flushes() {
    run(async {
        let device = scripted(Some(Kind::NoSpace));
        let mut driver = Driver::start(scripted_disk(&device), 7).await;
        driver.submit(0, WRITE, 0, &[1; 512], 0);
        settle().await;
        driver.write(Driver::pages(0)[1], &[2; 512]);
        driver.send(kind::GET_VRING_BASE, &[0], None);
        sleep(A_WHILE).await;
        driver.submit(1, WRITE, 1, &[3; 512], 0);
        assert_eq!(driver.answers().await, []);
        assert!(driver.receive().now_or_never().is_none());
        device.failure.set(None);
        assert_eq!((&driver.receive().await.payload[..]).get_u64_ne(), pair(0, 8));
        assert_eq!(driver.answers().await, [(0, 0)]);
        assert_eq!(*device.done.borrow(), [write(1, 0, false), Io::Flush]);
    });
}

#[test]
fn fenced_and_stale_guests_get_errors() {
    run(async {
        let device = scripted(Some(Kind::NoSpace));
        let mut driver = Driver::start(scripted_disk(&device), 0).await;
        driver.submit(0, WRITE, 0, &[1; 512], 0);
        assert_eq!(driver.answers().await, []);
        device.failure.set(Some(Kind::Fenced));
        sleep(A_WHILE).await;
        assert_eq!(driver.answers().await, [(0, 1)]);
        driver.reconnect(stale_disk(), FEATURES).await;
        driver.submit(1, READ, 1, &[], 512);
        assert_eq!(driver.answers().await, [(1, 1)]);
    });
}

#[test]
fn a_held_write_is_not_retried_after_its_front_end_has_left() {
    run(async {
        let device = scripted(Some(Kind::NoSpace));
        let driver = Driver::start(scripted_disk(&device), 0).await;
        driver.submit(0, WRITE, 0, &[1; 512], 0);
        settle().await;
        drop(driver.socket);
        settle().await;
        device.failure.set(None);
        assert!(matches!(driver.back_end.await, Ok(Ended::Left)));
        assert_eq!(*device.done.borrow(), []);
    });
}

/// The addresses of the pages that are marked in a log of `bytes`.
fn dirty_pages(log: &Area, bytes: u64) -> Vec<u64> {
    let is_dirty = |page: &u64| log.load(*page as usize / 16 * 2).unwrap() >> (page % 16) & 1 == 1;
    (0..8 * bytes).filter(is_dirty).map(|page| page * 4096).collect()
}

#[test]
fn a_migration_logs_exactly_the_pages_that_the_device_writes() {
    run(async {
        let mut driver = Driver::start(scripted_disk(&scripted(None)), 0).await;
        let (file, log) = shared_file(32);
        driver.call(kind::SET_LOG_BASE, &[32, 0], Some(file)).await;
        driver.call(kind::SET_FEATURES, &[FEATURES | LOGS_WRITES], None).await;
        driver.submit(0, READ, 0, &[], 4096);
        driver.submit(1, WRITE, 8, &[1; 512], 0);
        assert_eq!(driver.answers().await, [(0, 0), (1, 0)]);
        let [_, data, status] = Driver::pages(0);
        let [.., other_status] = Driver::pages(1);
        assert_eq!(dirty_pages(&log, 32), [USED, data, status, other_status]);
    });
}

#[test]
fn a_reconnection_during_a_migration_marks_all_memory() {
    run(async {
        let mut driver = Driver::start(scripted_disk(&scripted(None)), 0).await;
        driver.reconnect(scripted_disk(&scripted(None)), FEATURES | LOGS_WRITES).await;
        // This region starts and ends within bytes of the log.
        let start = MEMORY_BYTES + 3 * 4096;
        let bytes = 18 * 4096;
        driver.call(kind::ADD_MEM_REG, &[0, start, bytes, 0, 0], Some(shared_file(bytes).0)).await;
        driver.submit(0, READ, 0, &[], 4096);
        assert_eq!(driver.answers().await, [], "the log has not arrived");
        let (file, log) = shared_file(64);
        driver.call(kind::SET_LOG_BASE, &[64, 0], Some(file)).await;
        assert_eq!(driver.answers().await, [(0, 0)]);
        let all: Vec<_> = (0..MEMORY_BYTES).chain(start..start + bytes).step_by(4096).collect();
        assert_eq!(dirty_pages(&log, 64), all);
    });
}

#[test]
fn a_restarted_device_awaits_a_new_log() {
    run(async {
        let mut driver = Driver::start(scripted_disk(&scripted(None)), 0).await;
        driver.call(kind::SET_LOG_BASE, &[32, 0], Some(shared_file(32).0)).await;
        driver.call(kind::GET_VRING_BASE, &[0], None).await;
        driver.set_up(FEATURES | LOGS_WRITES).await;
        driver.submit(0, READ, 0, &[], 512);
        assert_eq!(driver.answers().await, []);
        driver.call(kind::SET_LOG_BASE, &[32, 0], Some(shared_file(32).0)).await;
        assert_eq!(driver.answers().await, [(0, 0)]);
    });
}

fn stale_disk() -> Disk<MemDevice> {
    Disk::Stale { name: "disk".to_owned(), size_bytes: DISK_BYTES }
}

#[test]
fn a_failed_flush_blocks_a_migration() {
    run(async {
        let mut driver = Driver::start(stale_disk(), 0).await;
        driver.call(kind::SET_LOG_BASE, &[32, 0], Some(shared_file(32).0)).await;
        driver.call(kind::SET_FEATURES, &[FEATURES | LOGS_WRITES], None).await;
        driver.send(kind::GET_VRING_BASE, &[0], None);
        sleep(A_WHILE).await;
        settle().await;
        assert!(driver.receive().now_or_never().is_none());
    });
}

#[test]
fn a_stale_client_that_only_stops_its_queue_has_not_used_its_connection() {
    run(async {
        let mut driver = Driver::start(stale_disk(), 0).await;
        driver.call(kind::GET_VRING_BASE, &[0], None).await;
        drop(driver.socket);
        assert!(matches!(driver.back_end.await, Ok(Ended::LeftUnused)));
    });
}

#[test]
fn another_user_must_seal_shared_memory() {
    let share = |file| {
        let payload = words(&[32, 0]);
        let files = vec![file];
        let message = Message { kind: kind::SET_LOG_BASE, flags: 0, payload, files };
        let info = DeviceInfo { size_bytes: DISK_BYTES, read_only: false, fast_zero: true };
        Device::new("disk".to_owned(), false).handle(message, info)
    };
    assert!(matches!(share(shared_file(32).0), Err(Fault::Unsealed)));
    assert!(share(InflightTable::create(1, 8).unwrap().0).is_ok());
}

#[test]
fn a_new_size_is_announced_until_the_front_end_reads_it() {
    run(async {
        let device = scripted(None);
        let mut driver = Driver::start(scripted_disk(&device), 0).await;
        let (own, other) = UnixStream::pair().unwrap();
        let mut channel = Socket::new(own.into()).unwrap();
        driver.call(kind::SET_BACKEND_REQ_FD, &[], Some(other.into())).await;
        let mut announcements = async || {
            sleep(A_WHILE).await;
            settle().await;
            let next = || poll_fn(|cx| channel.poll_receive(cx)).now_or_never();
            std::iter::from_fn(next)
                .filter(|message| message.as_ref().unwrap().kind == kind::CONFIG_CHANGE)
                .count()
        };
        // The volume may have grown before a reconnection, so the first size is announced too.
        for sectors in [SECTORS, 2 * SECTORS] {
            device.size_bytes.set(sectors * 512);
            assert!(announcements().await > 1);
            let config = driver.call(kind::GET_CONFIG, &[pair(0, 12), 0, 0], None).await;
            assert_eq!((&config.payload[12..]).get_u64_le(), sectors);
            assert_eq!(announcements().await, 0);
        }
        driver.call(kind::GET_VRING_BASE, &[0], None).await;
        device.size_bytes.set(3 * DISK_BYTES);
        assert_eq!(announcements().await, 0, "a stopped device sends nothing");
        driver.reset(0).await;
        assert_ne!(announcements().await, 0);
    });
}
