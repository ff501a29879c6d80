//! `tidewater vm socket`: requests vhost-user-blk sockets from the local gateway.

use std::{io::ErrorKind, path::PathBuf, time::Duration};

use serde::Serialize;
use tidewater_client::gateway::VhostUserDirectory;

use crate::{
    failure::{Code, Failure},
    output::{Output, item},
};

#[derive(Debug, clap::Args)]
pub(crate) struct SocketArgs {
    /// Volumes, or snapshots as VOLUME@SNAPSHOT
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// The gateway's directory for vhost-user-blk sockets
    #[arg(long, value_name = "DIR", default_value = super::PACKAGED_DIRECTORY)]
    vhost_user_dir: PathBuf,
}

#[derive(Serialize)]
struct SocketView {
    volume: String,
    path: String,
}

item! {
    "VmSocket" for SocketView, |self, _|
    name: self.path;
    "VOLUME" => self.volume,
    "PATH" => self.path,
}

pub(crate) fn run(output: Output, args: SocketArgs, timeout: Duration) -> Result<(), Failure> {
    let directory = VhostUserDirectory::new(args.vhost_user_dir);
    let views = args.volumes.into_iter().map(|volume| {
        let path = request(&directory, &volume, timeout)?.display().to_string();
        Ok(SocketView { volume, path })
    });
    output.list(&views.collect::<Result<Vec<_>, Failure>>()?)
}

pub(super) fn request(
    directory: &VhostUserDirectory,
    volume: &str,
    timeout: Duration,
) -> Result<PathBuf, Failure> {
    directory.request(volume, timeout).map_err(|error| {
        let path = directory.path().display();
        let message = format!("cannot create the socket of volume {volume:?} in {path}: {error}");
        match error.kind() {
            ErrorKind::InvalidInput => Failure::new(Code::Usage, message),
            ErrorKind::TimedOut => Failure::new(Code::TimedOut, message),
            ErrorKind::NotFound => Failure::new(Code::NotFound, message)
                .hint("check that the volume or snapshot exists, and that the gateway exports it"),
            ErrorKind::ConnectionRefused => Failure::new(Code::Other, message)
                .hint("start this host's gateway, with that directory as its vhost-user-dir"),
            _ => Failure::new(Code::Other, message),
        }
    })
}
