//! `tidewater vm`: connect volumes to libvirt and QEMU.

pub(crate) mod disk;
pub(crate) mod hook;

/// The `unix` setting of the packaged gateway.
const PACKAGED_SOCKET: &str = "/run/tidewater/nbd.sock";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Print the libvirt XML or QEMU options that give volumes to a guest
    Disk(disk::DiskArgs),
    /// Announce or withdraw the volumes of the domain XML on standard input; libvirt's hook runs this
    Hook(hook::HookArgs),
}
