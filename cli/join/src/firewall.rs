//! Tells the operator which ports firewalld must admit. Red Hat hosts run it by default.

use std::net::SocketAddr;

use super::{
    machine::Machine,
    metrics,
    options::MachineArgs,
    progress::Admission,
    services::{Service, systemctl},
    settings::{META_PORT, SHARD_PORT},
};

/// By default, a chunkserver has up to this many shards, on consecutive ports.
const SHARDS_MAX: u16 = 16;
/// The default ports of the agents of supervised programs.
const GATE_PORTS: [&str; 2] = ["7440-7471/tcp", "7440-7471/udp"];

/// Prints the command that opens the servers' ports, if firewalld is running. The firewall is never changed.
pub(super) async fn advise(machine: &Machine, args: &MachineArgs, admission: &Admission) {
    if machine.member.servers().next().is_none()
        || systemctl(&["is-active", "firewalld.service"]).await.is_err()
    {
        return;
    }
    let meta = args.meta_listen.map_or(META_PORT, |listen| listen.port());
    let meta = machine.member.runs(Service::Meta).then_some(meta);
    let shards = machine.member.runs(Service::Chunkserver).then_some(&args.shard_listen[..]);
    let exposes_metrics = args.expose_metrics || admission.exposes_metrics;
    eprintln!(
        "firewalld is running; unless it admits the other hosts, run:\n  {}",
        command(meta, shards, exposes_metrics)
    );
}

fn command(meta: Option<u16>, shards: Option<&[SocketAddr]>, exposes_metrics: bool) -> String {
    let mut ports = Vec::from_iter(meta.map(|port| format!("{port}/tcp")));
    match shards {
        None => {}
        Some([]) => ports.push(format!("{SHARD_PORT}-{}/tcp", SHARD_PORT + SHARDS_MAX - 1)),
        Some(all) => ports.extend(all.iter().map(|shard| format!("{}/tcp", shard.port()))),
    }
    ports.extend(GATE_PORTS.map(str::to_owned));
    ports.extend(exposes_metrics.then(|| metrics::PORTS.to_owned()));
    let flags = ports.join(" --add-port=");
    format!("firewall-cmd --permanent --add-port={flags} && firewall-cmd --reload")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_opens_the_ports_of_the_hosts_servers() {
        assert_eq!(
            command(Some(META_PORT), Some(&[]), false),
            "firewall-cmd --permanent --add-port=7400/tcp --add-port=7411-7426/tcp \
             --add-port=7440-7471/tcp --add-port=7440-7471/udp && firewall-cmd --reload"
        );
        let shards = [9_001, 9_005].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let chosen = command(None, Some(&shards), true);
        assert!(chosen.contains(" --add-port=7490-7492/tcp "), "{chosen}");
        assert!(chosen.contains("permanent --add-port=9001/tcp --add-port=9005/tcp "), "{chosen}");
    }
}
