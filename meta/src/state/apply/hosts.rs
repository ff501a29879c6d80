#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Applies the names, the maintenance and the removal of hosts.

use std::collections::BTreeSet;

use tidewater_proto::ids::{MetaId, ServerId};

use super::{Step, erasure::check_no_fragments, events::Note, old_logs, servers};
use crate::state::{
    ClusterState,
    command::UpdateServer,
    hosts::{FormerRow, Op, Purpose, Withdrawal, is_stale_on},
    outcome::{Applied, Outcome, Rejected},
    rows::EventKind,
};

const FORMER_MAX: usize = 1_000;

pub(super) fn apply(step: &mut Step<'_>, op: &Op) -> Outcome {
    match op {
        Op::NameMetaNodes { hosts } => Ok(name_meta_nodes(step, hosts)),
        Op::Withdraw { name, purpose, servers, meta_nodes } => {
            withdraw(step, name, *purpose, servers, meta_nodes)
        }
        Op::Return { name } => return_to_service(step, name),
        Op::RemoveServers { name } => remove_servers(step, name),
        Op::FinishRemoval { name } => finish_removal(step, name),
    }
}

/// Keeps the host of a chunkserver or meta node that is leaving the cluster.
pub(super) fn remember(step: &mut Step<'_>, id: String, host: String) {
    if host.is_empty() || !old_logs::records_former_hosts(step.state) {
        return;
    }
    let former = &mut step.state.hosts.former;
    former.insert(id, FormerRow { host, revision: step.revision.0 });
    if former.len() > FORMER_MAX {
        let oldest = former.iter().min_by_key(|(_, row)| row.revision).map(|(id, _)| id.clone());
        oldest.and_then(|id| former.remove(&id));
    }
}

fn forget_meta_node(step: &mut Step<'_>, id: u64) {
    if let Some(host) = step.state.hosts.meta_nodes.remove(&id) {
        remember(step, MetaId(id).to_string(), host);
    }
}

fn name_meta_nodes(step: &mut Step<'_>, hosts: &[(u64, String)]) -> Applied {
    let known: Vec<_> = step.state.hosts.meta_nodes.keys().copied().collect();
    for id in known.into_iter().filter(|id| hosts.iter().all(|(member, _)| member != id)) {
        forget_meta_node(step, id);
    }
    for (id, host) in hosts {
        step.state.hosts.meta_nodes.insert(*id, host.clone());
    }
    Applied::Done
}

fn record(step: &mut Step<'_>, name: &str, change: &str) {
    step.event(EventKind::HostChanged, Note::by("operator", name, change));
}

fn withdraw(
    step: &mut Step<'_>,
    name: &str,
    purpose: Purpose,
    leaving: &BTreeSet<ServerId>,
    meta_nodes: &BTreeSet<u64>,
) -> Outcome {
    let before = step.state.withdrawal(name).cloned();
    let is_removal = purpose == Purpose::Removal;
    let mut row = Withdrawal {
        purpose,
        servers: leaving.clone(),
        meta_nodes: meta_nodes.clone(),
        cordoned: before.as_ref().map(|before| before.cordoned.clone()).unwrap_or_default(),
    };
    if let Some(before) = before.as_ref().filter(|before| before.purpose == Purpose::Removal) {
        if !is_removal {
            return Err(Rejected::conflict(format!("host {name} is being removed")));
        }
        // The certificates of the processes that have already left are still to be revoked.
        row.servers.extend(&before.servers);
        row.meta_nodes.extend(&before.meta_nodes);
    }
    for &server in leaving {
        if !servers::find(step.state, server)?.cordoned {
            row.cordoned.insert(server);
        }
    }
    if before.is_none_or(|before| before.purpose != purpose) {
        record(step, name, if is_removal { "removal started" } else { "maintenance started" });
    }
    for &server in leaving {
        let draining = is_removal.then_some(true);
        let update = UpdateServer { cordoned: Some(true), draining, ..UpdateServer::of(server) };
        servers::update(step, &update)?;
    }
    step.state.hosts.withdrawn.insert(name.to_owned(), row);
    Ok(Applied::Done)
}

/// Ends a host's maintenance or removal, and undoes the cordons and drains that it set on the remaining servers.
fn end(step: &mut Step<'_>, name: &str, row: &Withdrawal, change: &str) -> Outcome {
    step.state.hosts.withdrawn.remove(&name.to_owned());
    record(step, name, change);
    for &server in row.servers.union(&row.cordoned) {
        let Some(current) = step.state.servers.get(&server) else { continue };
        // A drain that an operator has started during a maintenance continues.
        let draining = current.draining && row.purpose != Purpose::Removal;
        let cordoned = row.cordoned.contains(&server).then_some(false);
        let update =
            UpdateServer { cordoned, draining: Some(draining), ..UpdateServer::of(server) };
        servers::update(step, &update)?;
    }
    Ok(Applied::Done)
}

fn return_to_service(step: &mut Step<'_>, name: &str) -> Outcome {
    let Some(row) = step.state.withdrawal(name).cloned() else { return Ok(Applied::Unchanged) };
    let change = match row.purpose {
        Purpose::Maintenance { .. } => "maintenance ended",
        Purpose::Removal => "removal cancelled",
    };
    end(step, name, &row, change)
}

fn removal(state: &ClusterState, name: &str) -> Result<Withdrawal, Rejected> {
    let row = state.withdrawal(name).filter(|row| row.purpose == Purpose::Removal);
    row.cloned().ok_or_else(|| Rejected::conflict(format!("host {name} is not being removed")))
}

fn remove_servers(step: &mut Step<'_>, name: &str) -> Outcome {
    let leaving = removal(step.state, name)?.servers;
    let rows: Vec<_> =
        leaving.iter().filter_map(|id| step.state.servers.get(id)).cloned().collect();
    for server in rows.iter().map(|row| row.id) {
        let needed = step.state.replicated_on(server).filter(|record| !is_stale_on(record, server));
        if let copies @ 1.. = needed.count() as u32 {
            return Err(Rejected::ServerHoldsCopies { server, copies });
        }
        check_no_fragments(step.state, server)?;
    }
    for row in rows {
        servers::forget(step, row);
    }
    Ok(Applied::Done)
}

fn finish_removal(step: &mut Step<'_>, name: &str) -> Outcome {
    let row = removal(step.state, name)?;
    if let Some(server) = row.servers.iter().find(|id| step.state.servers.contains(id)) {
        return Err(Rejected::conflict(format!("{server} has not been removed")));
    }
    for &id in &row.meta_nodes {
        forget_meta_node(step, id);
    }
    end(step, name, &row, "removed")
}

#[cfg(test)]
mod tests {
    use tidewater_proto::{
        ids::{Epoch, ReplicaId},
        record::SegmentRecord,
        recovery::Absent,
    };

    use super::*;
    use crate::{
        state::command::Command,
        testing::{self, World, member, withdrawal},
    };

    const NAME: &str = "host-3";
    const SERVER: ServerId = ServerId(3);
    const MAINTENANCE: Purpose = Purpose::Maintenance { rebuild_after_ms: 1 };

    #[test]
    fn a_returning_host_keeps_only_an_operators_cordon() {
        for purpose in [MAINTENANCE, Purpose::Removal] {
            for was_cordoned in [false, true] {
                let mut world = World::new(3);
                let cordon =
                    UpdateServer { cordoned: Some(was_cordoned), ..UpdateServer::of(SERVER) };
                world.run(Command::UpdateServer(cordon)).unwrap();
                let before = world.state.servers.get(&SERVER).cloned();
                for _ in 0..2 {
                    world.run(withdrawal(3, purpose)).unwrap();
                }
                assert!(world.state.servers.get(&SERVER).unwrap().cordoned);
                world.run(Command::Host(Op::Return { name: NAME.into() })).unwrap();
                assert_eq!(world.state.servers.get(&SERVER).cloned(), before);
            }
        }
    }

    #[test]
    fn only_a_stale_replica_leaves_with_its_host() {
        let stale = SegmentRecord {
            replicas: 3,
            floor: 2,
            former: vec![member(3)],
            ..testing::record(&[1, 2])
        };
        let mut diverged = stale.clone();
        let absent = Absent { diverged: true, ..Absent::new(ReplicaId(3), Epoch(1)) };
        diverged.recovery.absent.push(absent);
        let inactive = SegmentRecord { epoch: Epoch(2), ..stale.clone() };
        let below_floor = SegmentRecord { members: vec![member(1)], ..stale.clone() };
        let mut world = World::new(3);
        world.run(withdrawal(3, Purpose::Removal)).unwrap();
        let remove = Command::Host(Op::RemoveServers { name: NAME.into() });
        for needed in [testing::record(&[1, 2, 3]), diverged, inactive, below_floor] {
            world.state.put_segment(needed.clone());
            assert!(world.run(remove.clone()).is_err(), "{needed:?}");
        }
        world.state.put_segment(stale);
        world.run(remove).unwrap();
        assert_eq!(world.record(0).former, []);
    }

    #[test]
    fn a_name_is_free_only_once_its_removal_has_finished() {
        let mut world = World::new(3);
        world.run(Command::Host(Op::NameMetaNodes { hosts: vec![(3, NAME.into())] })).unwrap();
        world.run(withdrawal(3, Purpose::Removal)).unwrap();
        assert!(world.run(withdrawal(3, MAINTENANCE)).is_err());
        let finish = Command::Host(Op::FinishRemoval { name: NAME.into() });
        assert!(world.run(finish.clone()).is_err());
        world.run(Command::Host(Op::RemoveServers { name: NAME.into() })).unwrap();
        assert!(world.state.has_host(NAME));
        world.run(finish).unwrap();
        assert!(!world.state.has_host(NAME));
        assert_eq!(world.state.hosts.former.keys().collect::<Vec<_>>(), ["m3", "s3"]);
    }
}
