//! `tidewater vm`: connect volumes to libvirt and QEMU.

pub(crate) mod disk;
pub(crate) mod hook;
pub(crate) mod socket;
mod source;

/// The `unix` setting of the packaged gateway.
const PACKAGED_SOCKET: &str = "/run/tidewater/nbd.sock";
/// The `vhost-user-dir` setting of the packaged gateway.
const PACKAGED_DIRECTORY: &str = "/run/tidewater/vhost";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Print the libvirt XML or QEMU options that give volumes to a guest
    Disk(disk::DiskArgs),
    /// Ask this host's gateway for the vhost-user-blk sockets of volumes
    Socket(socket::SocketArgs),
    /// Prepare, announce or withdraw the volumes of the domain XML on standard input; libvirt's hook runs this
    Hook(hook::HookArgs),
}
