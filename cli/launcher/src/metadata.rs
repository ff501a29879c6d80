//! Queries for leaders, servers, volumes and segment primaries.

use std::{collections::BTreeMap, time::Duration};

use tidewater_client::MetaError;
use tidewater_proto::rpc;

use super::{
    Cluster, ClusterError, Daemon,
    cluster::{START_LIMIT, ServerRun},
};

impl Cluster {
    /// Waits for a meta leader and returns it.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`] if no leader is elected.
    pub fn await_leader(&mut self) -> Result<Daemon, ClusterError> {
        self.await_condition("a meta leader", START_LIMIT, |cluster| {
            cluster.servers().map_err(|e| e.to_string())?;
            cluster.leader().ok_or_else(|| "no node claims leadership".to_owned())
        })
    }

    /// The running meta node that claims leadership in the highest term.
    pub fn leader(&self) -> Option<Daemon> {
        let metas =
            (0..self.spec().metas).map(Daemon::Meta).filter(|&daemon| self.is_running(daemon));
        let claims = metas.filter_map(|daemon| {
            let status = self.status_of(daemon).ok()?;
            (status.leader == Some(status.node)).then_some((status.term, daemon))
        });
        claims.max().map(|(_, daemon)| daemon)
    }

    /// All chunkservers as the leader knows them.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn servers(&self) -> Result<Vec<rpc::Server>, MetaError> {
        Ok(self.block_on(self.control().list_servers(rpc::Empty {}))?.servers)
    }

    /// A chunkserver as the leader knows it.
    ///
    /// # Errors
    ///
    /// [`ClusterError::NotRunning`] if it never registered.
    pub fn server(&self, daemon: Daemon) -> Result<rpc::Server, ClusterError> {
        let place = self.places.get(&daemon).ok_or(ClusterError::NotRunning { seat: daemon })?;
        let control = place.address.to_string();
        let mut known = self.servers()?.into_iter();
        known
            .rfind(|s| s.address.as_ref().is_some_and(|a| a.control == control))
            .ok_or(ClusterError::NotRunning { seat: daemon })
    }

    /// Id and run of a chunkserver.
    ///
    /// # Errors
    ///
    /// As [`Cluster::server`].
    pub fn server_run(&self, daemon: Daemon) -> Result<ServerRun, ClusterError> {
        let server = self.server(daemon)?;
        Ok(ServerRun { server: server.address.map_or(0, |a| a.server), run: server.run })
    }

    /// The daemon of the chunkserver with this id.
    ///
    /// # Errors
    ///
    /// [`MetaError`]; `None` if the id is not of this cluster.
    pub fn daemon_of(&self, server: u64) -> Result<Option<Daemon>, MetaError> {
        let known = self.servers()?;
        let address = known.iter().filter_map(|s| s.address.as_ref()).find(|a| a.server == server);
        Ok(address.and_then(|a| self.daemon_at(&a.control)))
    }

    /// Creates a volume.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn create_volume(
        &self,
        name: &str,
        size_bytes: u64,
        replicas: u32,
        durability: rpc::Durability,
    ) -> Result<rpc::Volume, MetaError> {
        let request = rpc::CreateVolumeRequest {
            name: name.to_owned(),
            size_bytes,
            replicas,
            durability: durability.into(),
            ..Default::default()
        };
        self.block_on(self.control().create_volume(request))
    }

    /// Deletes a volume and frees its space.
    ///
    /// # Errors
    ///
    /// [`MetaError`], as while the volume is attached.
    pub fn purge_volume(&self, name: &str) -> Result<(), MetaError> {
        let request = rpc::DeleteVolumeRequest { name: name.to_owned(), ..Default::default() };
        let id = self.block_on(self.control().delete_volume(request))?.id;
        match self.block_on(self.control().purge_volume(rpc::PurgeVolumeRequest { id })) {
            // The leader may have emptied the trash first.
            Err(error) if error.code == tidewater_client::MetaCode::NotFound => Ok(()),
            purged => purged.map(drop),
        }
    }

    /// The placed segments of a volume.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn segments(&self, volume: u64) -> Result<Vec<rpc::Segment>, MetaError> {
        self.block_on(self.control().placed_segments(volume))
    }

    /// Waits until every placed segment of the volume is fully replicated and has an active primary.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`], listing the degraded or inactive segments.
    pub fn await_full_redundancy(
        &mut self,
        volume: u64,
        limit: Duration,
    ) -> Result<(), ClusterError> {
        self.await_condition("full redundancy", limit, |cluster| {
            let segments = cluster.segments(volume).map_err(|e| e.to_string())?;
            let lacking = segments.iter().filter(|s| {
                s.members.len() < s.replicas as usize || s.active_epoch != Some(s.epoch)
            });
            let lacking: Vec<_> = lacking
                .map(|s| {
                    format!("#{} {} of {} at e{}", s.index, s.members.len(), s.replicas, s.epoch)
                })
                .collect();
            if lacking.is_empty() { Ok(()) } else { Err(lacking.join(", ")) }
        })
    }

    /// Maps every chunkserver to the segments of the volume for which it is primary, if any.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn led(&self, volume: u64) -> Result<BTreeMap<Daemon, Vec<u32>>, MetaError> {
        let servers = self.servers()?;
        let addresses = servers.iter().filter_map(|s| s.address.as_ref());
        let daemons: BTreeMap<_, _> =
            addresses.filter_map(|a| Some((a.server, self.daemon_at(&a.control)?))).collect();
        let mut led: BTreeMap<_, Vec<_>> =
            daemons.values().map(|&daemon| (daemon, Vec::new())).collect();
        for segment in self.segments(volume)? {
            let primary = segment.members.iter().find(|m| m.replica == segment.primary);
            if let Some(daemon) = primary.and_then(|member| daemons.get(&member.server)) {
                led.entry(*daemon).or_default().push(segment.index);
            }
        }
        Ok(led)
    }

    /// The chunkserver that leads most segments of the volume; `None` if no segment is placed.
    ///
    /// # Errors
    ///
    /// [`MetaError`].
    pub fn busiest(&self, volume: u64) -> Result<Option<Daemon>, MetaError> {
        let led = self.led(volume)?.into_iter().filter(|(_, segments)| !segments.is_empty());
        Ok(led.max_by_key(|(_, segments)| segments.len()).map(|(daemon, _)| daemon))
    }

    fn daemon_at(&self, control: &str) -> Option<Daemon> {
        let found = self.places.iter().find(|(_, place)| place.address.to_string() == control);
        found.map(|(daemon, _)| *daemon)
    }

    /// Waits until a meta node reaches the leader's applied index.
    ///
    /// # Errors
    ///
    /// [`ClusterError::Timeout`].
    pub fn await_caught_up(&mut self, meta: Daemon, limit: Duration) -> Result<(), ClusterError> {
        self.await_condition("the meta node to catch up", limit, |cluster| {
            let leader = cluster.leader().ok_or("no leader")?;
            let applied =
                |daemon| cluster.status_of(daemon).map(|s| s.applied).map_err(|e| e.to_string());
            let want = applied(leader)?;
            let got = applied(meta)?;
            if got >= want { Ok(()) } else { Err(format!("{got} of {want}")) }
        })
    }
}
