//! Opens the metrics of a host's servers to the network.

use std::net::SocketAddr;

use tidewater_base::failure::Failure;

use super::{
    machine::Machine, options::MachineArgs, progress::Admission, services::Service,
    settings::edit_file,
};

/// The servers' default ports.
const META_PORT: u16 = 7490;
const CHUNKSERVER_PORT: u16 = 7491;
const GATEWAY_PORT: u16 = 7492;
/// All of them, for a firewall.
pub(super) const PORTS: &str = "7490-7492/tcp";

/// Sets `metrics-listen` in the servers' files, if the option or the cluster asks for that. A configured address stays.
pub(super) fn expose(
    machine: &Machine,
    args: &MachineArgs,
    admission: &Admission,
    has_finished: bool,
) -> Result<(), Failure> {
    let is_wanted = args.expose_metrics || admission.exposes_metrics && !has_finished;
    if !is_wanted || !machine.member.is_server() {
        return Ok(());
    }
    let mut files = vec![(machine.config.join("gateway.toml"), GATEWAY_PORT)];
    for (service, port) in [(Service::Meta, META_PORT), (Service::Chunkserver, CHUNKSERVER_PORT)] {
        if machine.member.runs(service) {
            files.push((machine.config_file(service), port));
        }
    }
    let ip = args.address.unwrap_or(admission.address);
    let mut has_changed = false;
    for (file, port) in files {
        edit_file(&file, |table| {
            table.entry("metrics-listen").or_insert_with(|| {
                has_changed = true;
                SocketAddr::new(ip, port).to_string().into()
            });
        })?;
    }
    if has_changed && has_finished {
        eprintln!("servers that are already running expose their metrics after a restart");
    }
    Ok(())
}
