//! Types and protocols shared by all Tidewater processes.
//!
//! | module | contents |
//! | --- | --- |
//! | [`ids`] | identifiers and counters |
//! | [`geometry`] | block, chunk and segment sizes; extents |
//! | [`checksum`] | per-block xxh3-64 checksums |
//! | [`record`] | a segment's replica-set configuration, as stored in Raft |
//! | [`recovery`] | the recovery of a replica set from one member |
//! | [`snapshot`] | the snapshots and the origin of a segment |
//! | [`erasure`] | the erasure-coded bases of a segment, and reports about them |
//! | [`limits`] | the ranges and spellings of a volume's limits |
//! | [`labels`] | the limits and syntax of a volume's labels |
//! | [`entry`] | segment log entries |
//! | [`coded`] | the map of a segment's erasure-coded chunks |
//! | [`wire`] | data-plane messages and framing; gRPC conversions |
//! | [`net`] | sockets, framed connections, TLS and the meta client |
//! | [`reason`] | the reason codes of refusals |
//! | [`rpc`] | control-plane types generated from `tidewater.proto` |
//! | [`iscsi`] | the names of an iSCSI target's parts |
//! | [`clock`] | the wall clock |
//! | [`host_name`] | this host's name in the cluster |
//! | [`aligned`] | pooled buffers for direct I/O |
//! | [`atomic_file`] | atomic replacement of small files |
//! | [`file_system`] | copy-on-write file systems |
//! | [`mount_table`] | the kernel's mount tables |
//! | [`rocks_log`] | corruption check to run before opening RocksDB |

pub mod aligned;
pub mod atomic_file;
pub mod background;
pub mod checksum;
pub mod clock;
pub mod coded;
pub mod entry;
pub mod erasure;
pub mod feature_level;
pub mod file_system;
pub mod gate_lease;
pub mod geometry;
pub mod grants;
pub mod health;
pub mod host_name;
pub mod ids;
pub mod inherited;
pub mod iscsi;
pub mod labels;
pub mod limits;
pub mod lineage;
pub mod locations;
pub mod mount_table;
pub mod net;
pub mod numeric;
#[cfg(feature = "server")]
pub mod protection;
pub mod read_ring;
pub mod reason;
pub mod record;
pub mod recovery;
pub mod resources;
pub mod rocks_log;
pub mod settings;
pub mod shell;
pub mod snapshot;
pub mod template;
pub mod testing;
pub mod thread;
pub mod tiering;
pub mod units;
pub mod wire;

pub use net::{link, meta_client, probe, socket, tls, transport, unix, users};
pub use wire::{convert, frame, header, peer};

/// gRPC messages, clients and servers of the control plane.
#[allow(missing_docs, clippy::pedantic, clippy::all, unreachable_pub)]
pub mod rpc {
    #[cfg(not(feature = "server"))]
    include!("../generated/clients.rs.in");
    #[cfg(feature = "server")]
    include!(concat!(env!("OUT_DIR"), "/clients.rs"));
    #[cfg(feature = "server")]
    include!(concat!(env!("OUT_DIR"), "/servers.rs"));
}

#[cfg(all(test, feature = "server"))]
mod tests {
    use std::{env, fs};

    #[test]
    fn generated_clients_are_current() {
        let current = include_str!(concat!(env!("OUT_DIR"), "/clients.rs"));
        // The suffix keeps formatters away from the file.
        let path = "generated/clients.rs.in";
        if env::var_os("TIDEWATER_WRITE_GOLDEN").is_some() {
            fs::write(path, current).unwrap();
        }
        assert!(
            fs::read_to_string(path).unwrap() == current,
            "proto/{path} is outdated; run `TIDEWATER_WRITE_GOLDEN=1 make test-only TEST=generated_clients`"
        );
    }
}
