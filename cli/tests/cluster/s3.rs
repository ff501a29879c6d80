//! Connects a test's shell to a `SeaweedFS` server.

pub(crate) mod proxy;

use std::path::{Path, PathBuf};

pub(crate) use tidewater_jepsen::s3::{BUCKET, LOCKED_BUCKET, READER, WRITER};
use tidewater_jepsen::{
    net::Link,
    s3::{self, S3Server},
};

use crate::{shell::Shell, tool::skip};

/// The `weed` binary. Reports the test as skipped if there is none.
pub(crate) fn binary() -> Option<PathBuf> {
    let found = s3::binary();
    if found.is_none() {
        skip("SeaweedFS is not installed; `make deps-system` installs it with micromamba or conda");
    }
    found
}

/// Sets the endpoint and credentials of `shell`.
pub(crate) fn connect(shell: &mut Shell, port: u16, key_id: &str) {
    for (variable, value) in s3::variables(port, key_id) {
        shell.set(variable, value);
    }
}

/// Starts a server with both buckets, and sets the endpoint and credentials of `shell` to it. Also returns its port.
pub(crate) fn start(weed: &Path, shell: &mut Shell, directory: &Path) -> (S3Server, u16) {
    let server = S3Server::start(weed, directory).expect("SeaweedFS starts");
    let port = server.port();
    connect(shell, port, WRITER);
    (server, port)
}

/// Like [`start`], but `shell` reaches the server through a relay that adds 50 ms and limits the rate.
pub(crate) fn start_remote(
    weed: &Path,
    shell: &mut Shell,
    directory: &Path,
    bytes_per_second: u64,
) -> (S3Server, Link) {
    let (server, _) = start(weed, shell, directory);
    let relay = server.relay(bytes_per_second).expect("a port");
    connect(shell, relay.port(), WRITER);
    (server, relay)
}
