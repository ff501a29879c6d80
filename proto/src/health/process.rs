//! The part of a server's health that only the process itself can observe.

use crate::{resources, rpc, tls};

/// Describes this process's TLS credentials, open files and memory for the meta leader.
pub fn of_process() -> rpc::ProcessHealth {
    let tls = tls::current().ok().flatten().map(|credentials| credentials.health());
    rpc::ProcessHealth {
        tls,
        resources: Some(resources::current()),
        ..rpc::ProcessHealth::default()
    }
}
