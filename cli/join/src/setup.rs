//! `tidewater setup`: creates a cluster on its first host.
//!
//! The steps are: record the host's name and address, create the CA and the certificates, start and initialise the meta
//! node, start the other services, and create a token. The record lets a repeated run recognise its own files.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use serde::Serialize;
use tidewater_base::{
    config::{self, MetaFile},
    failure::{Code, Failure},
};
use tidewater_client::Cluster;
use tidewater_proto::{
    clock,
    protection::readable_time,
    rpc,
    tls::{self, Credentials, HOST_ADMIN_DIR, Mode, Role, key_pair_files},
    units::Span,
};

use super::{
    address,
    certificates::{HostFiles, Invite, create_host_token, ensure_issuer},
    checks, disks, firewall,
    machine::{self, Machine, Member},
    metrics,
    options::MachineArgs,
    progress::{Admission, Progress},
    readiness,
    services::{self, Running, Service, Start},
    settings::{self, Settings},
};

const FIRST_META_ID: u64 = 1;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const TOKEN_HOSTS: u32 = 10;
const TOKEN_TTL: Duration = Duration::from_hours(1);

/// The settings of a new cluster and its first host.
#[derive(Debug, clap::Args)]
pub struct SetupArgs {
    #[command(flatten)]
    machine: MachineArgs,
    /// Directory of the certificate authority, which is created unless it exists (default: a new one in --config-dir)
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
    /// Lifetime of the hosts' certificates, which renew themselves (default 365d)
    #[arg(long, value_name = "DURATION")]
    valid_for: Option<Span>,
    /// Loopback address of the web console (default 127.0.0.1:7480)
    #[arg(long, value_name = "ADDRESS")]
    console_listen: Option<SocketAddr>,
}

/// The result of a set-up.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct NewCluster {
    /// Name of the first host.
    pub name: String,
    /// Id of the cluster.
    pub cluster: String,
    /// Address of the first meta node.
    pub endpoint: String,
    /// URL of the console.
    pub console: String,
    /// Absolute path of the configuration directory.
    pub config_dir: String,
    /// Absolute path of the certificate authority.
    pub ca_dir: String,
    /// A join token for further hosts, which is valid for an hour.
    pub token: String,
    /// How many hosts the token admits.
    pub token_hosts: u32,
}

/// One run of the command.
struct Setup<'a> {
    args: &'a SetupArgs,
    machine: &'a Machine,
    ca: PathBuf,
    console: SocketAddr,
    progress: Progress,
    timeout: Duration,
}

/// Creates the cluster, calls `on_ready`, and then runs any foreground servers until SIGINT or SIGTERM.
/// `tls_directory` overrides where the servers' TLS directory is written.
pub fn set_up(
    args: &SetupArgs,
    tls_directory: Option<&Path>,
    timeout: Duration,
    on_ready: impl FnOnce(&NewCluster) -> Result<(), Failure>,
) -> Result<(), Failure> {
    checks::caller(&args.machine)?;
    let config = machine::config_directory(args.machine.config_dir.as_deref())?;
    let lock = machine::lock(&config)?;
    let progress = Progress::load(&config, "setup")?;
    let console = args.console_listen.or(progress.console).unwrap_or(settings::CONSOLE_LISTEN);
    if !console.ip().is_loopback() {
        return Err(Failure::new(Code::Usage, "--console-listen must be a loopback address")
            .hint("other addresses need a password; see docs/guides/console.md"));
    }
    let member = Member {
        name: args.machine.host_name(progress.admission.as_ref())?,
        role: Role::Server.name().to_owned(),
        services: vec![Service::Meta, Service::Chunkserver, Service::Console(console)],
        is_host: true,
        is_witness: false,
    };
    let ca = args.ca.clone().or(progress.ca.clone()).unwrap_or_else(|| config.join("ca"));
    let ca = machine::absolute(&ca)?;
    let machine = &Machine::new(&args.machine, config, tls_directory, member)?;
    disks::mount_recorded(machine)?;
    let mut setup = Setup { args, machine, ca, console, progress, timeout };
    // A prompt must come before the signal handlers, which would keep Ctrl-C from ending it.
    let admission = setup.admission()?;
    services::supervise(
        machine,
        lock,
        async |running| setup.run(admission, running).await,
        on_ready,
    )
}

impl Setup<'_> {
    /// Returns what an earlier run recorded, or else checks that the host is free for a new cluster.
    fn admission(&self) -> Result<Admission, Failure> {
        let options = &self.args.machine;
        let machine = self.machine;
        if let Some(earlier) = &self.progress.admission {
            options.check_same_address(&machine.config_file(Service::Meta), earlier)?;
            if self.progress.finished {
                checks::same_meta_node(machine, earlier)?;
            }
            return Ok(earlier.clone());
        }
        checks::unused(machine, &[])?;
        // The certificates would have expired by the time that the clock is right.
        if clock::now_seconds() < clock::EARLIEST_SECONDS {
            let message = format!("this host's clock shows {}", readable_time(clock::now_ms()));
            return Err(Failure::new(Code::Conflict, message)
                .hint("correct the clock, and run this command again"));
        }
        // Two clusters with one CA accept each other's certificates, so sharing it must be deliberate.
        if self.args.ca.is_none() && self.ca.exists() {
            return Err(Failure::new(
                Code::Conflict,
                format!("{} already exists", self.ca.display()),
            )
            .hint("name it with --ca to use this certificate authority, or move it away"));
        }
        let file = machine.config_file(Service::Meta);
        let configured = if file.exists() { config::read::<MetaFile>(&file)?.listen } else { None };
        let address = self.address(configured)?;
        let port = configured.map_or(settings::META_PORT, |listen| listen.port());
        checks::free_port(options.meta_listen.unwrap_or((address, port).into()), "--meta-listen")?;
        checks::free_port(self.console, "--console-listen")?;
        Ok(Admission {
            cluster: String::new(),
            endpoints: Vec::new(),
            meta_id: FIRST_META_ID,
            address,
            name: machine.member.name.clone(),
            is_witness: false,
            exposes_metrics: options.expose_metrics,
        })
    }

    fn address(&self, configured: Option<SocketAddr>) -> Result<IpAddr, Failure> {
        let options = &self.args.machine;
        // The packaged file has a loopback address.
        let listen = options.meta_listen.or(configured.filter(|listen| !listen.ip().is_loopback()));
        let listen = listen.map(|listen| listen.ip()).filter(|ip| !ip.is_unspecified());
        options.address.or(listen).map_or_else(address::find, Ok)
    }

    async fn run(
        &mut self,
        mut admission: Admission,
        running: &mut Running,
    ) -> Result<NewCluster, Failure> {
        let args = &self.args.machine;
        let machine = self.machine;
        let start = Start::choose(args.start, machine).await?;
        let layout = checks::options(machine, args, start, self.progress.finished)?;
        firewall::advise(machine, args, &admission).await;
        let is_unfinished = !self.progress.finished;
        if is_unfinished {
            self.record(&admission)?;
            self.create_certificates(admission.address)?;
            layout.apply(machine)?;
            Settings { args, machine, admission: &admission }.write()?;
        }
        metrics::expose(machine, args, &admission, !is_unfinished)?;
        let admin = machine.tls.with_file_name(HOST_ADMIN_DIR);
        tls::install(Some(Credentials::load(admin, Mode::Require)?));
        let endpoint = settings::meta_address(&machine.config_file(Service::Meta))?;
        let cluster = Cluster::builder().endpoints([&endpoint]).timeout(self.timeout).build()?;

        running.start(Service::Meta, start, machine, is_unfinished).await?;
        if start == Start::None {
            eprintln!("start the servers with:");
            services::print_commands(machine);
        }
        if !running.during(readiness::meta_node(&endpoint, FIRST_META_ID, start)).await? {
            return Err(Failure::new(
                Code::Unreachable,
                format!("no meta node runs at {endpoint} yet"),
            )
            .hint(
                "start the meta node, run this command again, and then start the other servers",
            ));
        }
        // Once the id is recorded, an empty meta node has lost its data, and must not become a second cluster.
        if admission.cluster.is_empty() {
            admission.cluster = running.during(initialise(&endpoint, self.timeout)).await?;
            self.record(&admission)?;
            Settings { args, machine, admission: &admission }.write()?;
        }
        if is_unfinished {
            layout.label(&admission.cluster)?;
            running.during(ensure_issuer(&cluster, &self.ca)).await?;
        }
        if args.expose_metrics || admission.exposes_metrics {
            cluster.expose_metrics(rpc::Empty {}).await?;
        }
        for service in [Service::Chunkserver, Service::Console(self.console)] {
            running.start(service, start, machine, is_unfinished).await?;
        }
        running.during(readiness::chunkserver(machine, &cluster, start)).await?;
        self.progress.finished = true;
        self.progress.store()?;

        let invite = Invite {
            count: TOKEN_HOSTS,
            ttl: TOKEN_TTL,
            runs_meta: true,
            runs_chunkserver: true,
            ..Invite::default()
        };
        let (token, _) = create_host_token(&cluster, &invite).await?;
        Ok(NewCluster {
            name: admission.name,
            cluster: admission.cluster,
            endpoint,
            console: format!("http://{}/", self.console),
            config_dir: machine.config.display().to_string(),
            ca_dir: self.ca.display().to_string(),
            token: token.text(),
            token_hosts: TOKEN_HOSTS,
        })
    }

    fn record(&mut self, admission: &Admission) -> Result<(), Failure> {
        self.progress.admission = Some(admission.clone());
        self.progress.ca = Some(self.ca.clone());
        self.progress.console = Some(self.console);
        self.progress.store()
    }

    fn create_certificates(&self, address: IpAddr) -> Result<(), Failure> {
        let machine = self.machine;
        // The server's certificate is written last.
        if machine.tls.join(key_pair_files(Role::Server)[0]).exists() {
            return Ok(());
        }
        let lifetime = self.args.valid_for.map(|span| span.0);
        let files =
            HostFiles::first(&self.ca, &machine.member.name, &[address.to_string()], lifetime)?;
        files.write(&machine.tls, machine.owner.as_ref())
    }
}

/// Returns the id of the cluster, which an interrupted run may already have created.
async fn initialise(endpoint: &str, timeout: Duration) -> Result<String, Failure> {
    // This host may remember the meta nodes of an earlier cluster at the same address.
    let cluster =
        Cluster::builder().endpoints([endpoint]).single_node().timeout(timeout).build()?;
    let node = rpc::MetaNode {
        id: FIRST_META_ID,
        address: endpoint.to_owned(),
        voter: true,
        ..rpc::MetaNode::default()
    };
    let request = rpc::InitClusterRequest { nodes: vec![node], ..Default::default() };
    let began = Instant::now();
    loop {
        let error = match cluster.init_cluster(request.clone()).await {
            Ok(reply) => return Ok(reply.cluster),
            Err(error) => error,
        };
        let existing = cluster.status(rpc::StatusRequest {}).await?.cluster;
        if !existing.is_empty() {
            return Ok(existing);
        }
        // The node refuses itself if it misses one short probe, which can happen on a busy machine.
        if began.elapsed() >= timeout {
            return Err(error.into());
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
