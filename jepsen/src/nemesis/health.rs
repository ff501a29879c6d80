//! Checks whether the cluster has fully recovered.

use std::{collections::BTreeSet, time::Duration};

use tidewater_client::rpc;
use tidewater_launcher::{ClusterError, Daemon, wait_until};

use super::injector::{InjectError, Injector};
use crate::replicas::segments;

impl Injector<'_, '_> {
    /// Whether every server is alive and every segment has all its replicas; what is missing if not.
    pub(super) fn whole(&mut self) -> Result<(), String> {
        let servers = self.cluster.servers().map_err(|error| error.to_string())?;
        let is_dead = |server: &&rpc::Server| !server.alive && !is_replaced(server, &servers);
        let dead = servers.iter().filter(is_dead).count();
        let alive = servers.iter().filter(|server| server.alive);
        let alive: BTreeSet<u64> =
            alive.filter_map(|server| Some(server.address.as_ref()?.server)).collect();
        // A server that was replaced is a member until it is found dead.
        let is_full = |segment: &rpc::Segment| {
            let there = segment.members.iter().filter(|member| alive.contains(&member.server));
            let has_all = there.count() >= segment.replicas as usize;
            has_all && segment.active_epoch == Some(segment.epoch)
        };
        let segments = segments(self.cluster).map_err(|error| error.to_string())?;
        let lacking = segments.iter().filter(|segment| !is_full(segment)).count();
        if dead + lacking > 0 {
            return Err(format!("{dead} servers are dead, {lacking} segments lack a replica"));
        }
        self.fragments_healthy()?;
        self.metas_answer()?;
        self.starts.clear();
        Ok(())
    }

    /// Checks that meta nodes respond. One that failed to restart would otherwise go unnoticed until the next
    /// fault breaks the quorum.
    fn metas_answer(&self) -> Result<(), String> {
        let is_expected =
            |daemon: &Daemon| matches!(daemon, Daemon::Meta(_)) && !self.harmed.contains(daemon);
        self.cluster.daemons().filter(is_expected).try_for_each(|daemon| {
            let status = self.cluster.status_of(daemon);
            status.map(drop).map_err(|error| format!("{daemon}: {error}"))
        })
    }

    /// INV-MIG: every migration ends once the faults have stopped.
    fn migrations_ended(&self) -> Result<(), String> {
        let list = self.cluster.block_on(self.cluster.control().list_migrations(rpc::Empty {}));
        let migrations = list.map_err(|error| error.to_string())?.migrations;
        let running = migrations.iter().find(|migration| migration.ended_ms.is_none());
        running.map_or(Ok(()), |m| Err(format!("migration {} is still {}", m.id, m.state)))
    }

    /// Checks that no base lacks a fragment.
    fn fragments_healthy(&self) -> Result<(), String> {
        let list =
            self.cluster.control().list_coding_status(rpc::ListCodingStatusRequest::default());
        let volumes = self.cluster.block_on(list).map_err(|error| error.to_string())?.volumes;
        let lacking: u32 = volumes.iter().map(|v| v.degraded_bases + v.unreadable_bases).sum();
        if lacking == 0 { Ok(()) } else { Err(format!("{lacking} bases lack a fragment")) }
    }

    /// Waits for full recovery. A server with a damaged disk may still exit and is restarted; any other exit
    /// is an error.
    pub(crate) fn await_healthy(&mut self, limit: Duration) -> Result<(), InjectError> {
        wait_until("full redundancy", limit, || {
            let daemons: Vec<Daemon> = self.cluster.daemons().collect();
            let ended = daemons.into_iter().filter(|daemon| self.cluster.has_ended(*daemon));
            let ended: Vec<_> = ended.collect();
            if ended.iter().any(|daemon| !self.damaged.contains(daemon)) {
                return Ok(self.cluster.check_alive().map_err(InjectError::from));
            }
            match self.restart_exited() {
                Ok(()) => self.migrations_ended().and_then(|()| self.whole()).map(Ok),
                Err(InjectError::Cluster(ClusterError::Meta(error)) | InjectError::Meta(error)) => {
                    Err(error.to_string())
                }
                Err(error) => Ok(Err(error)),
            }
        })?
    }
}

/// Whether a newer live server has the same address, meaning the disk was replaced. Ids are compared because
/// the old server can still appear alive before the new one's first heartbeat.
pub(crate) fn is_replaced(server: &rpc::Server, all: &[rpc::Server]) -> bool {
    let Some(at) = &server.address else { return false };
    let others = all.iter().filter(|other| other.alive).filter_map(|other| other.address.as_ref());
    others.into_iter().any(|other| other.control == at.control && other.server > at.server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_replaced_only_by_a_newer_server_at_the_same_address() {
        let server = |id, control: &str, alive| {
            let address =
                rpc::ServerAddress { server: id, control: control.to_owned(), ..<_>::default() };
            rpc::Server { address: Some(address), alive, ..<_>::default() }
        };
        let all = [server(4, "a", true), server(8, "a", false), server(5, "b", true)];
        assert!(!is_replaced(&all[1], &all), "the one before it was heard a moment ago");
        let later = [server(4, "a", false), server(8, "a", true), server(5, "b", true)];
        assert!(is_replaced(&later[0], &later) && !is_replaced(&later[2], &later));
    }
}
