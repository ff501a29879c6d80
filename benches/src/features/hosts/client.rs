//! A client's turn: it attaches the volumes of a case through one interface, runs jobs, and detaches.

use std::time::Duration;

use anyhow::ensure;
use tidewater_client::{Open, Volume};
use tidewater_launcher::{Cluster, ClusterError, Daemon, is_interrupted};

use super::{
    contender::{Contender, Gateway},
    mount::Mount,
    plan::{Case, Interface, LARGE_WRITES, SMALL_READS},
    results::Run,
    sample::Sample,
    site::SERVER_HOSTS,
};
use crate::{
    compare::{
        drain::{self, Until},
        usage::Meter,
    },
    features::{
        states::FIRST_WRITES_ONLY,
        store::{Store, nbd_device},
    },
    fio::Device,
    frontend::Frontend,
    generator::{Mix, saturate},
    health::check_redundancy,
    machine::cpu_seconds,
};

/// Long enough for a new session to connect, and to learn the locations for direct reads.
const WARM_UP: Duration = Duration::from_millis(400);
const TIMEOUT: Duration = Duration::from_mins(2);

/// A load generator and its target.
enum Load<'a> {
    Fio(Vec<Device>),
    VhostUser(Frontend),
    Library(&'a Cluster, &'a Volume),
}

pub(super) struct Client<'a> {
    store: &'a Store<'a>,
    case: Case,
    load: Load<'a>,
    /// The processes besides the load generator that carry data.
    pids: Vec<u32>,
}

impl Client<'_> {
    /// Attaches the volumes of `case` for the duration of `work`.
    pub(super) fn with(
        contender: &mut Contender<'_>,
        case: Case,
        interface: Interface,
        work: impl FnOnce(&Client<'_>) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if matches!(interface, Interface::Nbd | Interface::Vhost) {
            contender.start_gateway()?;
        }
        let store = &contender.store;
        let work = |load: Load<'_>, pids| work(&Client { store, case, load, pids });
        match (store, &contender.gateway) {
            (Store::Tidewater(cluster), Some(gateway)) => {
                attach(cluster, gateway, case, interface, work)?;
                check_redundancy(cluster)?;
            }
            (Store::Peer(peer), _) => {
                let device = |volume: String| peer.device(&volume, case.filled_bytes());
                let devices = case.volumes().into_iter().map(device).collect::<Result<_, _>>()?;
                work(Load::Fio(devices), store.pids())?;
            }
            _ => unreachable!("a contender is a peer, or a cluster whose volumes have a gateway"),
        }
        contender.stop_gateway()
    }

    /// Writes incompressible data to the volumes of `case`.
    pub(super) fn fill(contender: &mut Contender<'_>, case: Case) -> anyhow::Result<()> {
        Self::with(contender, case, Interface::Nbd, |client| {
            client.generate(LARGE_WRITES, TIMEOUT, "--time_based=0 --refill_buffers=1")?;
            client.store.destage()?;
            client.await_idle(Until::DRAINED)
        })
    }

    /// A peer's client starts anew with each run of fio, so it has nothing to warm up.
    pub(super) fn warm_up(&self) -> anyhow::Result<()> {
        if let Store::Tidewater(_) = self.store {
            self.generate(SMALL_READS, WARM_UP, "")?;
        }
        Ok(())
    }

    pub(super) fn measure(&self, job: Mix, time: Duration) -> anyhow::Result<Run> {
        if self.case != Case::Snapshot {
            return self.run(job, time, "");
        }
        let volume = &self.case.volumes()[0];
        self.store.manage(&["snapshot", volume])?;
        let run = self.run(job, time, FIRST_WRITES_ONLY)?;
        self.store.manage(&["unsnapshot", volume])?;
        self.await_idle(Until::RECLAIMED)?;
        Ok(run)
    }

    /// The CPU time includes the destaging of the run's writes.
    fn run(&self, job: Mix, time: Duration, fio_options: &str) -> anyhow::Result<Run> {
        let cpu_before = cpu_seconds(&self.pids)?;
        let sample = self.generate(job, time, fio_options)?;
        if job.read_ratio < 1.0 {
            self.store.destage()?;
        }
        let cpu = cpu_seconds(&self.pids)? - cpu_before + sample.cpu_seconds;
        Ok(Run {
            rate: sample.rate,
            cpu_us: 1e6 * cpu / sample.requests,
            p99_us: sample.p99_us,
            local_percent: self.local_primaries_percent()?,
        })
    }

    fn generate(&self, job: Mix, time: Duration, fio_options: &str) -> anyhow::Result<Sample> {
        ensure!(!is_interrupted(), ClusterError::Interrupted);
        let bytes = self.case.filled_bytes();
        match &self.load {
            Load::Fio(devices) => Sample::of_fio(devices, job, time, fio_options),
            Load::VhostUser(frontend) => {
                Sample::of_own(job, time, || frontend.saturate(job, bytes, time, u64::MAX))
            }
            Load::Library(cluster, volume) => Sample::of_own(job, time, || {
                cluster.block_on(saturate(volume, job, bytes, time, rand::random()))
            }),
        }
    }

    fn await_idle(&self, until: Until) -> anyhow::Result<()> {
        drain::wait(&mut [Meter::start(&self.pids)?], until).map(drop)
    }

    fn local_primaries_percent(&self) -> anyhow::Result<Option<f64>> {
        let Store::Tidewater(cluster) = self.store else { return Ok(None) };
        let mut local = 0;
        let mut all = 0;
        for volume in self.case.volumes() {
            let id = cluster.block_on(cluster.control().volume(volume).info())?.id;
            let led = cluster.led(id)?;
            local += led.get(&Daemon::Chunkserver(self.case.host())).map_or(0, Vec::len);
            all += led.values().map(Vec::len).sum::<usize>();
        }
        Ok(Some(100.0 * local as f64 / all as f64))
    }
}

/// Passes `work` the load generator of one of Tidewater's interfaces, and the processes that carry its data.
fn attach(
    cluster: &Cluster,
    gateway: &Gateway,
    case: Case,
    interface: Interface,
    work: impl FnOnce(Load<'_>, Vec<u32>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let volumes = case.volumes();
    let bytes = case.filled_bytes();
    let daemons = (0..SERVER_HOSTS).map(Daemon::Chunkserver).chain([gateway.daemon]);
    let mut pids: Vec<_> = daemons.filter_map(|daemon| cluster.pid(daemon).ok()).collect();
    match interface {
        Interface::Nbd | Interface::Native => {
            let device = |volume: &String| nbd_device(cluster, gateway.daemon, volume, bytes);
            work(Load::Fio(volumes.iter().map(device).collect::<Result<_, _>>()?), pids)
        }
        Interface::Vhost => {
            let socket = gateway.vhost_user.request(&volumes[0], TIMEOUT)?;
            work(Load::VhostUser(Frontend::VhostUser(socket)), pids)
        }
        Interface::Mount => {
            let mount = Mount::attach(cluster, &volumes[0])?;
            pids.push(mount.server);
            work(Load::Fio(vec![mount.device(bytes)]), pids)?;
            mount.detach()
        }
        Interface::Library => {
            let opening = cluster.control().volume(&volumes[0]).open(Open::exclusive());
            let volume = cluster.block_on(opening)?;
            work(Load::Library(cluster, &volume), pids)?;
            Ok(cluster.block_on(volume.close())?)
        }
    }
}
