//! Identifies this process as a holder, and tells whether another holder on this machine still runs.
//!
//! A process owns an abstract Unix socket with a random name. The kernel frees that name when the process is gone,
//! and not while it is merely stopped.

use std::{
    fs, io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::LazyLock,
    time::Duration,
};

use tidewater_proto::{checksum, rpc};
use tokio::time::{Instant, sleep};

/// Time for a process that has just been killed to close its files.
const EXIT_TIME: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

static OWN: LazyLock<rpc::ProcessId> = LazyLock::new(|| {
    let key = format!("{:032x} {}", rand::random::<u128>(), description());
    let socket = address(&key).and_then(|address| UnixDatagram::bind_addr(&address)).ok();
    let scope = socket.as_ref().and_then(|_| scope()).unwrap_or_default();
    // A child of a fork cannot use the attachments, and must not keep them from a successor.
    if let Some(socket) = socket {
        crate::fork::keep_in_parent(socket.into());
    }
    // Hypervisors give a clone a new UUID, which only root can read. machine-id(5) must not be disclosed.
    let ids = ["/etc/machine-id", "/sys/class/dmi/id/product_uuid"];
    let ids = ids.map(|path| fs::read(path).unwrap_or_default()).concat();
    let machine = format!("{:016x}", checksum::sum(&ids));
    rpc::ProcessId { machine, scope, key }
});

/// Names this process in a refusal. The kernel keeps at most 15 bytes of a command's name.
fn description() -> String {
    let name = fs::read("/proc/self/comm").unwrap_or_default();
    let name: String = name.into_iter().filter(u8::is_ascii_graphic).map(char::from).collect();
    format!("process {} ({name})", std::process::id())
}

fn address(key: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("tidewater-holder-{key}"))
}

/// The id that the kernel draws at each boot.
pub(crate) fn boot_id() -> Option<String> {
    Some(fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?.trim().to_owned())
}

/// Names the set of abstract sockets that this thread sees.
fn scope() -> Option<String> {
    let namespace = fs::read_link("/proc/thread-self/ns/net").ok()?;
    Some(format!("{} {}", boot_id()?, namespace.display()))
}

pub(super) fn own() -> rpc::ProcessId {
    OWN.clone()
}

fn has_ended(key: &str) -> bool {
    let connected = address(key).and_then(|to| UnixDatagram::unbound()?.connect_addr(&to));
    connected.is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
        && scope().as_ref() == Some(&OWN.scope)
}

/// Adds to `request` which of the processes with these keys have ended.
pub(super) async fn probe(request: &mut rpc::AttachRequest, keys: Vec<String>) {
    // A reader does not need its predecessors to be gone.
    let is_reader = request.mode() == rpc::AttachMode::ReadOnly;
    let deadline = Instant::now() + if is_reader { Duration::ZERO } else { EXIT_TIME };
    while Instant::now() < deadline && !keys.iter().all(|key| *key == OWN.key || has_ended(key)) {
        sleep(POLL).await;
    }
    let (ended, running): (Vec<_>, Vec<_>) = keys.into_iter().partition(|key| has_ended(key));
    request.ended_processes.extend(ended);
    request.running_processes.extend(running);
}

/// Advises a program whose `request` was refused because of another holder.
pub(super) fn remedy(request: &rpc::AttachRequest) -> &'static str {
    if request.running_processes.contains(&OWN.key) {
        "this process already has the volume open; share that handle, or close it first"
    } else if !request.running_processes.is_empty() {
        "that process is still running; stop it, or fence it by opening with the take-over option"
    } else {
        "stop the holder, or fence it with `tidewater attach detach SESSION` or the take-over option"
    }
}
