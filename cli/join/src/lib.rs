//! `tidewater join`: turns a join token into a TLS directory, configuration files and running servers.
//!
//! The steps are: claim the token, write the files, start the servers, wait until the cluster lists them, and finish
//! the token. Each is safe to repeat.

mod certificates;
mod files;
mod machine;
mod progress;
mod rejoin;
mod remote;
mod services;
mod settings;
mod token;

use std::{
    fs::File,
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::Duration,
};

use serde::Serialize;
use tidewater_base::{
    config::TopologyFile,
    failure::{Code, Failure},
    process::{runtime, stop_signal},
    status_of,
};
use tidewater_client::Cluster;
use tidewater_proto::{
    rpc::{self, join_request::Step},
    tls::{self, Credentials, Mode},
};

pub use self::{
    certificates::{Invite, create_host_token, install_issuer},
    settings::quoted,
    token::{Files, Token, new_secret, sha256},
};
use self::{
    machine::Machine,
    progress::{Admission, Progress},
    remote::Remote,
    services::{Running, Service, Start},
    settings::Settings,
};

const TOKEN_VARIABLE: &str = "TIDEWATER_JOIN_TOKEN";
const TOKEN_BYTES_MAX: u64 = 64 << 10;
/// Time for a meta node to catch up, and for a chunkserver to write its journals.
const START_TIMEOUT: Duration = Duration::from_mins(10);
const POLL: Duration = Duration::from_millis(200);

/// The token, and the settings of the joining machine.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    /// Token from `join-token create`, or - for standard input (default `TIDEWATER_JOIN_TOKEN`, or standard input)
    token: Option<String>,
    /// File that holds the token
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Directory for the configuration and TLS files (default /etc/tidewater for root, or ~/.config/tidewater)
    #[arg(long, value_name = "DIR")]
    config_dir: Option<PathBuf>,
    /// Parent of the servers' data directories (default /var/lib/tidewater for root, or ~/.local/share/tidewater)
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// User who owns the key and the data (default tidewater for a server or viewer in /etc/tidewater, or you)
    #[arg(long)]
    user: Option<String>,
    /// IP address at which other machines reach this one (default: its address on the route to the meta leader)
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// Address of the meta node (default port 7400 of --address)
    #[arg(long, value_name = "ADDRESS")]
    meta_listen: Option<SocketAddr>,
    /// Addresses of the chunkserver's shards (default: one shard per core, from port 7411 of --address)
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    shard_listen: Vec<SocketAddr>,
    /// How to start the servers (default systemd if it runs and has the package's units, or foreground)
    #[arg(long, value_enum, value_name = "HOW")]
    start: Option<Start>,
    #[command(flatten)]
    topology: TopologyFile,
}

/// One run of the command.
struct Join<'a> {
    args: &'a JoinArgs,
    token: &'a Token,
    machine: &'a Machine,
    progress: Progress,
    timeout: Duration,
}

/// Joins the cluster, calls `on_joined`, and then runs any foreground servers until SIGINT or SIGTERM.
/// `tls_directory` overrides where the TLS directory is written.
pub fn run(
    args: &JoinArgs,
    tls_directory: Option<&Path>,
    timeout: Duration,
    on_joined: impl FnOnce(&Joined) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let token = &Token::parse(&read_token(args)?)?;
    let machine = &Machine::new(args, tls_directory, token)?;
    let lock = machine.lock()?;
    if token.rejoins {
        return on_joined(&runtime()?.block_on(rejoin::run(token, machine, timeout))?);
    }
    let mut join =
        Join { args, token, machine, progress: Progress::load(&machine.config, token)?, timeout };
    runtime()?.block_on(async {
        let stop = stop_signal()?;
let mut running = Running::default();
        let mut has_joined = false;
        let work = Box::pin(async {
            let joined = join.run(&mut running).await?;
            drop(lock);
            has_joined = true;
            on_joined(&joined)?;
            if !running.has_children() {
                return Ok(());
            }
            eprintln!("the servers run until SIGINT or SIGTERM; to start them again, repeat this command or run:");
            join.print_commands();
            Err::<(), Failure>(running.failed().await)
        });
        let ended = tokio::select! {
            result = work => Some(result),
            () = stop => None,
        };
        running.stop().await;
        match ended {
            Some(result) => result,
            None if has_joined => Ok(()),
            None => Err(Failure::new(Code::Interrupted, "interrupted").hint("run this command again to continue")),
        }
    })
}

fn read_token(args: &JoinArgs) -> Result<String, Failure> {
    let inherited = std::env::var(TOKEN_VARIABLE).ok().filter(|text| !text.is_empty());
    let file = args.token_file.as_deref().filter(|path| *path != Path::new("-"));
    let given = args.token.clone().or(inherited.filter(|_| args.token_file.is_none()));
    let mut text = String::new();
    let read = match (given.filter(|text| text != "-"), file) {
        (Some(text), _) => return Ok(text),
        (None, Some(path)) => {
            File::open(path).and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_string(&mut text))
        }
        (None, None) if io::stdin().is_terminal() => {
            eprint!("Join token: ");
            io::stdin().lock().take(TOKEN_BYTES_MAX).read_line(&mut text)
        }
        (None, None) => io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text),
    };
    let source =
        file.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
    let reason = match read {
        Ok(_) if !text.trim().is_empty() => return Ok(text),
        Ok(_) => "it is empty".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Code::Usage, format!("cannot read a join token from {source}: {reason}"))
        .hint(format!("give the token as an argument, in --token-file, in {TOKEN_VARIABLE} or on standard input")))
}

impl<'a> Join<'a> {
    async fn run(&mut self, running: &mut Running) -> Result<Joined, Failure> {
        let args = self.args;
        let token = self.token;
        let machine = self.machine;
        let start = Start::choose(args.start, machine, token).await?;
        // A repeated join starts its servers before it contacts the cluster, which may need them for its quorum.
        let admission = match self.progress.admission.clone() {
            Some(admission) => admission,
            None => self.claim().await?,
        };
        tls::install(Some(Credentials::load(&machine.tls, Mode::Require)?));
        let is_unfinished = !self.progress.finished;
        if is_unfinished {
            Settings { args, token, machine, admission: &admission }.write()?;
        }
        for service in Service::of(token) {
            running.start(service, start, machine, is_unfinished).await?;
        }
        if is_unfinished {
            tokio::select! {
                finished = self.finish(&admission, start) => finished?,
                failure = running.failed() => return Err(failure),
            }
        }
        if start == Start::None && Service::of(token).next().is_some() {
            eprintln!("start the servers with:");
            self.print_commands();
        }
        if !self.progress.finished {
            eprintln!("then run this command again, to add the meta node to the cluster");
        }
        if !token.is_server() {
            let file = quoted(&machine.environment_file(token).to_string_lossy());
            eprintln!("to use the cluster from a shell, run: set -a; . {file}; set +a");
        }
        Ok(Joined {
            name: token.name.clone(),
            role: token.role.clone(),
            cluster: admission.cluster,
            state: if self.progress.finished { "joined" } else { "awaiting-meta-node" },
            servers: Service::of(token).map(Service::name).collect(),
            meta_id: token.runs_meta.then_some(admission.meta_id),
            config_dir: machine.config.display().to_string(),
            tls_dir: machine.tls.display().to_string(),
        })
    }

    fn print_commands(&self) {
        for service in Service::of(self.token) {
            eprintln!("  {}", service.command_line(self.machine));
        }
    }

    fn remote(&self, endpoints: &[String]) -> Remote<'a> {
        Remote {
            token: self.token,
            claim: self.progress.claim.clone(),
            endpoints: endpoints.to_vec(),
        }
    }

    /// Claims the token and writes the TLS directory.
    async fn claim(&mut self) -> Result<Admission, Failure> {
        self.machine.check(self.args, self.token)?;
        self.progress.store()?;
        let (reply, address) =
            self.remote(&self.token.endpoints).send(Step::Claim, "", self.timeout).await?;
        let rpc::JoinReply { sealed, cluster, endpoints, meta_id, .. } = reply;
        let contents = self.token.open(&sealed).ok_or_else(|| {
            Failure::new(Code::Other, "cannot decrypt the certificate that the cluster sent")
                .hint("the token has been altered; ask an administrator for a new one")
        })?;
        self.machine.write_tls_directory(&contents)?;
        let admission = Admission { cluster, endpoints, meta_id, address };
        self.progress.admission = Some(admission.clone());
        self.progress.store()?;
        Ok(admission)
    }

    /// Adds the servers to the cluster and uses the token up, unless the meta node has yet to be started by hand.
    async fn finish(&mut self, admission: &Admission, start: Start) -> Result<(), Failure> {
        let remote = self.remote(&admission.endpoints);
        if self.token.runs_meta {
            let address = settings::meta_address(&self.machine.config_file(Service::Meta))?;
            let answers = async || match status_of(&address).await {
                Ok(status) if status.node == admission.meta_id => Ok(()),
                Ok(status) => Err(format!("{address} belongs to meta node {}", status.node)),
                Err(error) => Err(error.to_string()),
            };
            if start == Start::None && answers().await.is_err() {
                return Ok(());
            }
            await_server("the meta node to answer", answers).await?;
            remote.send(Step::AddMetaNode, &address, START_TIMEOUT).await?;
        }
        if self.token.runs_chunkserver && start != Start::None {
            let address =
                settings::chunkserver_address(&self.machine.config_file(Service::Chunkserver))?;
            let cluster =
                Cluster::builder().endpoints(&admission.endpoints).timeout(self.timeout).build()?;
            let is_ours = |server: &rpc::Server| {
                server.address.as_ref().is_some_and(|a| a.control == address)
            };
            let is_up = async || match cluster.list_servers(rpc::Empty {}).await {
                Ok(list) if list.servers.iter().any(|server| server.alive && is_ours(server)) => {
                    Ok(())
                }
                Ok(_) => Err(format!("the cluster lists no live chunkserver at {address}")),
                Err(error) => Err(error.to_string()),
            };
            await_server("the chunkserver to register", is_up).await?;
        }
        // The certificate may have been revoked since the token was created.
        let cluster =
            Cluster::builder().endpoints(&admission.endpoints).timeout(self.timeout).build()?;
        cluster.status(rpc::StatusRequest {}).await.map_err(|error| {
            Failure::from(error)
                .hint("if the token's certificate has been revoked, ask for a new token")
        })?;
        remote.send(Step::Finish, "", self.timeout).await?;
        self.progress.finished = true;
        self.progress.store()
    }
}

async fn await_server(
    what: &str,
    check: impl AsyncFn() -> Result<(), String>,
) -> Result<(), Failure> {
    eprintln!("waiting for {what}");
    let began = tokio::time::Instant::now();
    while let Err(reason) = check().await {
        if began.elapsed() >= START_TIMEOUT {
            return Err(Failure::new(
                Code::TimedOut,
                format!("timed out waiting for {what}: {reason}"),
            )
            .hint("correct the cause in the server's log, then run this command again"));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// The result of a join.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Joined {
    /// Name in the certificate.
    pub name: String,
    /// Role in the certificate.
    pub role: String,
    /// Id of the cluster.
    pub cluster: String,
    /// `joined` or `awaiting-meta-node`.
    pub state: &'static str,
    /// The servers of this machine: `meta`, `chunkserver`, both or neither.
    pub servers: Vec<&'static str>,
    /// Id of this machine's meta node.
    pub meta_id: Option<u64>,
    /// Absolute path of the configuration directory.
    pub config_dir: String,
    /// Absolute path of the TLS directory.
    pub tls_dir: String,
}
