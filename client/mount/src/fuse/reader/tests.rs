//! Reads a real FUSE connection on an event loop.

use std::{
    os::fd::AsRawFd as _,
    path::Path,
    process::{Command, Stdio},
    sync::{
        atomic::{AtomicBool, Ordering::Relaxed},
        mpsc::{Receiver, channel},
    },
    time::{Duration, Instant},
};

use futures::FutureExt as _;
use rustix::fs::{AtFlags, OFlags, StatxFlags, fcntl_getfl, statx};

use super::*;
use crate::{
    disk::Disk,
    fuse::{Created, create},
};

const LIMIT: Duration = Duration::from_secs(30);

/// Returns the reader and the root of a connection with the files `a` and `b`, whose I/O fails with `EIO`. Returns
/// `None` if the test cannot run.
fn connect() -> Option<(Reader, OwnedFd)> {
    if !rustix::process::geteuid().is_root() || !Path::new("/dev/fuse").exists() {
        tidewater_proto::testing::skip("FUSE needs root and /dev/fuse");
        return None;
    }
    let Created { device, root, .. } = create().unwrap();
    let files = ["a", "b"].map(|name| (name.to_owned(), Disk::default())).into();
    let session = Session { device: Arc::new(device), files };
    Some((Reader::new(session, watch::channel(()).0), root))
}

fn path_of(root: &OwnedFd) -> String {
    format!("/proc/{}/fd/{}/", std::process::id(), root.as_raw_fd())
}

/// Runs `work` on a thread that blocks signals, as a volume's does. A hang then fails the test instead of stalling it.
fn on_event_loop<T: Send + 'static>(work: impl AsyncFnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, result) = channel();
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        drop(sender.send(runtime.block_on(work())));
    };
    tidewater_proto::thread::spawn("loop", run).unwrap();
    result
}

#[test]
fn lookups_and_attributes_are_answered_while_io_waits_and_an_unmount_ends_the_reader() {
    let Some((mut reader, root)) = connect() else { return };
    let device = Arc::clone(&reader.session.device);
    let (started, requests) = channel();
    let ended = on_event_loop(async move || {
        let registration = Registration::new(&reader.session.device)?;
        reader.read_on_loop(&registration, |io| started.send(io).unwrap(), || true).await
    });
    // If a thread of this process waited for the read, the process could not exit after a failure.
    let mut dd = Command::new("dd");
    dd.arg(format!("if={}a", path_of(&root))).arg("count=1").env("LC_ALL", "C");
    let dd = dd.stderr(Stdio::piped()).spawn().unwrap();
    let waiting = requests.recv_timeout(LIMIT).expect("the read arrives");

    for name in ["a", "b"] {
        let found = statx(&root, name, AtFlags::STATX_FORCE_SYNC, StatxFlags::SIZE).unwrap();
        assert_eq!(found.stx_size, Disk::default().info().size_bytes);
    }
    assert!(
        !fcntl_getfl(&device).unwrap().contains(OFlags::NONBLOCK),
        "the keeper shares the flag"
    );

    waiting.answer().now_or_never().expect("a disk without a volume fails at once");
    let printed = String::from_utf8(dd.wait_with_output().unwrap().stderr).unwrap();
    assert!(printed.contains("Input/output error"), "{printed}");
    drop(root);
    let error = ended.recv_timeout(LIMIT).expect("the reader notices the unmount").unwrap_err();
    assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
}

#[test]
fn the_reader_leaves_the_loop_while_the_volume_is_busy_and_then_returns() {
    static IS_BUSY: AtomicBool = AtomicBool::new(false);
    static IS_ON_LOOP: AtomicBool = AtomicBool::new(true);
    let Some((reader, root)) = connect() else { return };
    let is_busy = || {
        IS_ON_LOOP.store(thread::current().name() == Some("loop"), Relaxed);
        IS_BUSY.load(Relaxed)
    };
    let ended = on_event_loop(async move || reader.follow_load(Handle::current(), is_busy).await);
    let began = Instant::now();
    for is_busy in [true, false, true] {
        IS_BUSY.store(is_busy, Relaxed);
        while IS_ON_LOOP.load(Relaxed) == is_busy {
            assert!(began.elapsed() < LIMIT, "the reader does not move; busy: {is_busy}");
            statx(&root, "a", AtFlags::STATX_FORCE_SYNC, StatxFlags::SIZE).unwrap();
        }
    }
    drop(root);
    let Err(error) = ended.recv_timeout(LIMIT).expect("the reader notices the unmount");
    assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
}

#[test]
fn a_request_that_is_withdrawn_after_the_poll_does_not_block_the_loop() {
    let Some((mut reader, root)) = connect() else { return };
    let path = path_of(&root);
    let returned = on_event_loop(async move || {
        let registration = Registration::new(&reader.session.device).unwrap();
        let mut caller = Command::new("stat").args(["-f", &path]).spawn().unwrap();
        // The reader will find this readiness, although the request is gone by then.
        registration.readiness.readable().await.unwrap().retain_ready();
        caller.kill().unwrap();
        caller.wait().unwrap();
        reader.read_on_loop(&registration, drop, || true).now_or_never().is_none()
    });
    assert!(returned.recv_timeout(LIMIT).expect("the read is interrupted"));
}
