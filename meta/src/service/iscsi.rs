//! The methods of the `Failovers` service that concern iSCSI targets.

use tidewater_proto::{feature_level::RELEASE_0_5, iscsi, rpc};

use super::{access, failover::describe};
use crate::{
    consensus::{Consensus, Reply},
    leader::failover::Failover,
    state::outcome::Rejected,
};

pub(super) async fn list_iscsi_targets(
    consensus: &Consensus,
    failover: &Failover,
    rpc::IscsiTargetsRequest { name }: rpc::IscsiTargetsRequest,
) -> Reply<rpc::IscsiTargetsReply> {
    let term = consensus.linearized().await?;
    if name.is_empty() {
        return list(consensus, failover, term, |_| true);
    }
    // `iscsi create` begins with this call. Servers of release 0.4.0 would let the grant `*` read the secrets.
    consensus.view().state.check_level(RELEASE_0_5)?;
    let reply = list(consensus, failover, term, |target| target == name)?;
    if reply.targets.is_empty() {
        let message = format!("no iSCSI target {name:?}; see `tidewater iscsi list`");
        return Err(Rejected::not_found(message).into());
    }
    Ok(reply)
}

pub(super) async fn report_iscsi_host(
    consensus: &Consensus,
    failover: &Failover,
    report: rpc::IscsiHostReport,
) -> Reply<rpc::IscsiTargetsReply> {
    // A host stops serving a target that the reply omits, so the state must be current.
    let term = consensus.linearized().await?;
    {
        let view = consensus.view();
        let mut term = failover.lead(term);
        for (target, host) in report.targets {
            let program = iscsi::program(&target);
            if is_visible(&program) && view.state.failover.programs.contains(&program) {
                term.iscsi_hosts.heard(&program, host, consensus.now());
            }
        }
    }
    let mut reply = list(consensus, failover, term, |_| true)?;
    for host in reply.targets.iter_mut().flat_map(|target| &mut target.hosts) {
        host.sessions.clear();
    }
    Ok(reply)
}

fn is_visible(program: &str) -> bool {
    access::program().is_none_or(|caller| caller.may_act_as(program))
}

fn list(
    consensus: &Consensus,
    failover: &Failover,
    term: u64,
    is_selected: impl Fn(&str) -> bool,
) -> Reply<rpc::IscsiTargetsReply> {
    let view = consensus.view();
    let state = &view.state;
    let cluster_id = state.cluster().ok_or(Rejected::NoCluster)?.uuid.clone();
    let mut targets = Vec::new();
    for (program, row) in state.failover.programs.iter().filter(|(name, _)| is_visible(name)) {
        let Some(name) = state.iscsi_target(program, row).filter(|name| is_selected(name)) else {
            continue;
        };
        let Some(volume) = state.volumes.get(&row.volumes[0]) else { continue };
        let hosts = failover.lead(term).iscsi_hosts.of(program, consensus.now()).cloned().collect();
        targets.push(rpc::IscsiTarget {
            name: name.to_owned(),
            iqn: iscsi::iqn(&cluster_id, name),
            volume: volume.name.clone(),
            volume_id: volume.id.0,
            size_bytes: volume.size_bytes,
            is_encrypted: !state.master_id(volume.id).is_empty(),
            program: None,
            hosts,
            outside_writer: row.outside_writer,
        });
    }
    drop(view);
    for target in &mut targets {
        target.program = describe(consensus, failover, term, &iscsi::program(&target.name)).ok();
    }
    // A target may have been removed since the view was released.
    targets.retain(|target| target.program.is_some());
    Ok(rpc::IscsiTargetsReply { targets, cluster_id })
}

/// Fails if `volume` is a target's helper volume, which cannot do `action`.
pub(super) fn refuse_helper(consensus: &Consensus, volume: &str, action: &str) -> Reply<()> {
    if !consensus.view().state.is_iscsi_helper(volume) {
        return Ok(());
    }
    let message = format!(
        "volume {volume:?} holds the reservations or secrets of an iSCSI target, and cannot {action}"
    );
    Err(Rejected::invalid(message).into())
}
