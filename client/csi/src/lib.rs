//! Tidewater's driver for the Container Storage Interface. See docs/internals/kubernetes.md.
//!
//! | module | purpose |
//! | --- | --- |
//! | `args`, `serve`, `metrics` | the command line; sockets, probes and signals; metrics |
//! | `identity`, `controller`, `node` | the three CSI services |
//! | `kubernetes` | the loops that provision, delete, resize and snapshot volumes, and that handle drains and node loss |
//! | `events` | Kubernetes events |
//! | `parameters`, `capability` | what a volume may be asked to be, and how it may be used |
//! | `secrets` | the key of an encrypted volume |
//! | `operations`, `status` | deadlines, exclusion and error codes of calls |

mod args;
mod capability;
mod controller;
mod events;
mod identity;
mod kubernetes;
mod metrics;
mod node;
mod operations;
mod parameters;
mod secrets;
mod serve;
mod status;

use std::process::ExitCode;

/// The CSI messages, clients and servers. They are exported for tests.
#[allow(missing_docs, clippy::pedantic, clippy::all, unreachable_pub)]
pub mod spec {
    tonic::include_proto!("csi.v1");
}

/// The kubelet's plugin registration protocol. It is exported for tests.
#[allow(missing_docs, clippy::pedantic, clippy::all, unreachable_pub)]
pub mod kubelet {
    tonic::include_proto!("pluginregistration");
}

/// The driver's name. It is stored in storage classes and persistent volumes, so it must never change.
const DRIVER: &str = "csi.tidewater.dev";

/// Runs the command in the process's arguments.
pub fn main() -> ExitCode {
    tidewater_proto::resources::set_up();
    if let Some(code) = node::helper() {
        return code;
    }
    match args::run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
