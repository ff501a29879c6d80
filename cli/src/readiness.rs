//! Reports to systemd that a service has started; see `sd_notify(3)`.

use std::{
    env, io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tidewater_base::process::PARENT_VARIABLE;

/// The longest time for which a service that waits for other machines delays the units after it.
const WAIT_MAX: Duration = Duration::from_secs(10);

static IS_READY: AtomicBool = AtomicBool::new(false);

pub(crate) fn report() {
    IS_READY.store(true, Ordering::Relaxed);
    notify("READY=1\nSTATUS=ready");
}

/// Lets the boot continue if [`report`] is late, because logins must not wait for a quorum. Call it in a runtime.
pub(crate) fn limit_wait() {
    tokio::spawn(async {
        tokio::time::sleep(WAIT_MAX).await;
        if !IS_READY.load(Ordering::Relaxed) {
            notify("READY=1\nSTATUS=still starting, or waiting for the cluster");
        }
    });
}

fn notify(message: &str) {
    // The servers of `tidewater up` inherit the variable, but only their parent speaks for the unit.
    if env::var_os(PARENT_VARIABLE).is_none()
        && let Ok(socket) = env::var("NOTIFY_SOCKET")
        && let Err(error) = send(&socket, message)
    {
        tracing::warn!(socket, %error, "cannot report readiness to systemd");
    }
}

fn send(socket: &str, message: &str) -> io::Result<()> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}
