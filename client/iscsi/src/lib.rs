//! An iSCSI target for Tidewater volumes. docs/internals/iscsi.md describes the protocol's rules and limits.

// | module | purpose |
// | --- | --- |
// | `scsi` | the disk and its reservations, independent of the transport |
// | `transport` | PDUs, logins and discovery |
// | `unit` | the sessions of an active target, and their I/O |
// | `directory` | the questions that a login asks of the host |
// | `access`, `record` | the contents of a target's helper volumes |
// | `host` | the agents and portals of one process |

mod access;
mod directory;
mod host;
mod record;
mod scsi;
mod transport;
mod unit;

pub use self::{
    access::{AccessError, AccessList, Allow, Chap, Permission, initiator_name},
    directory::{Credentials, Directory, Listing, Peer, Refusal, Route, Secret},
    host::{Host, HostConfig, ListenError},
    record::{HELPER_BYTES, Record, RecordError, Stamp},
    scsi::record::{RESERVATION_BYTES, ReservationError},
    transport::serve,
    unit::{SessionStatus, StartError, Unit, UnitConfig, UnitStatus},
};
