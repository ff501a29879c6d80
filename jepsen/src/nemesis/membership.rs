//! Membership faults: disk replacement, draining and graceful restarts.

use tidewater_client::{MetaCode, rpc};
use tidewater_launcher::{ClusterError, Daemon, wait_until};

use super::{
    health::is_replaced,
    injector::{InjectError, Injector, LEADER_LIMIT},
};
use crate::history::Op;

impl Injector<'_, '_> {
    /// Replaces a server's disk as an operator would. A chunkserver rejoins under a new id; a meta node is
    /// removed from the cluster and added again.
    pub(super) fn replace(&mut self, daemon: Daemon) -> Result<(), InjectError> {
        self.recorder.nemesis(Op::Replace, format!("{daemon} gets an empty disk"));
        self.kill(&[daemon])?;
        for (_, disk) in self.disks_of(&[daemon]) {
            disk.wipe()?;
        }
        self.starts.remove(&daemon);
        self.damaged.remove(&daemon);
        let Daemon::Meta(at) = daemon else { return self.launch(daemon) };
        let lost = rpc::RemoveMetaNodeRequest { id: self.cluster.meta_id(at) };
        match self.cluster.block_on(self.cluster.control().remove_meta_node(lost)) {
            // An earlier attempt may have succeeded without a reply.
            Err(error) if !matches!(error.code, MetaCode::NotFound | MetaCode::Unknown) => {
                return Err(error.into());
            }
            _ => {}
        }
        let id = self.cluster.renumber_meta(at)?;
        self.launch(daemon)?;
        let address = self.cluster.address(daemon).to_string();
        let answers = || self.cluster.status_of(daemon).map_err(|error| error.to_string());
        wait_until("an empty meta node", LEADER_LIMIT, answers)?;
        let request = rpc::AddMetaNodeRequest { id, address };
        self.cluster.block_on(self.cluster.control().add_meta_node(request))?;
        Ok(())
    }

    /// Removes replaced servers that no longer hold replicas. Returns the number removed.
    pub(super) fn forget_replaced(&self) -> u64 {
        let Ok(servers) = self.cluster.servers() else { return 0 };
        let gone = servers.iter().filter(|server| {
            !server.alive && server.segments == 0 && is_replaced(server, &servers)
        });
        let mut forgotten = 0;
        for server in gone.filter_map(|server| server.address.as_ref()) {
            let request = rpc::RemoveServerRequest { server: server.server };
            // Removal is refused if a record has named the server since. A later call retries.
            let done = self.cluster.block_on(self.cluster.control().remove_server(request));
            forgotten += u64::from(done.is_ok());
        }
        forgotten
    }

    /// Starts draining a chunkserver and waits for the first replica to move. Returns the number moved, or 0
    /// on failure or timeout.
    pub(super) fn drain(&self, daemon: Daemon) -> u64 {
        let Ok(before) = self.cluster.server(daemon) else { return 0 };
        let Some(server) = before.address.map(|address| address.server) else { return 0 };
        let request = rpc::SetServerRequest { server, cordoned: None, draining: Some(true) };
        if self.cluster.block_on(self.cluster.control().set_server(request)).is_err() {
            return 0;
        }
        let left = || match self.cluster.server(daemon) {
            Ok(now) if now.segments < before.segments => Ok(before.segments - now.segments),
            Ok(now) => Err(format!("{} copies", now.segments)),
            Err(error) => Err(error.to_string()),
        };
        wait_until("a replica to move away", LEADER_LIMIT, left).unwrap_or(0).into()
    }

    /// Replaces those drained servers whose replicas have all left in time.
    pub(super) fn exchange_empty(&mut self, daemons: &[Daemon]) -> Result<(), InjectError> {
        for &daemon in daemons {
            if self
                .cluster
                .server(daemon)
                .is_ok_and(|server| server.draining && server.segments + server.fragments == 0)
            {
                self.replace(daemon)?;
            }
        }
        Ok(())
    }

    /// Uncordons every server.
    pub(super) fn uncordon_all(&self) -> Result<(), InjectError> {
        let servers = self.cluster.servers()?.into_iter().filter(|server| server.cordoned);
        let mut ids = servers.filter_map(|server| server.address.map(|at| at.server));
        ids.try_for_each(|server| {
            let request = rpc::SetServerRequest { server, cordoned: Some(false), draining: None };
            Ok(self.cluster.block_on(self.cluster.control().set_server(request)).map(drop)?)
        })
    }

    /// Stops processes gracefully and starts them again. Returns their number.
    pub(super) fn stop_and_start(&mut self, daemons: &[Daemon]) -> Result<u64, InjectError> {
        for &daemon in daemons {
            match self.cluster.stop(daemon) {
                // A server keeps working during handover and may exit on finding the corruption.
                Err(ClusterError::Ended { .. }) if self.damaged.contains(&daemon) => {}
                // A gateway ends with an error where another client has taken its volume.
                Err(ClusterError::Ended { .. }) if matches!(daemon, Daemon::Gateway(_)) => {}
                stopped => stopped?,
            }
            self.launch(daemon)?;
        }
        Ok(daemons.len() as u64)
    }
}
