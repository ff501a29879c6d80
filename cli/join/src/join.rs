//! `tidewater join`: turns a join token into a TLS directory, configuration files and running servers.
//!
//! The steps are: claim the token, write the files, start the servers, wait until the cluster lists them, and finish
//! the token. Each is safe to repeat.

use std::{
    fs::File,
    io::{self, BufRead as _, IsTerminal as _, Read as _},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde::Serialize;
use tidewater_base::{
    failure::{Code, Failure},
    process::runtime,
};
use tidewater_client::Cluster;
use tidewater_proto::{
    rpc::{self, join_request::Step},
    shell::quoted,
    tls::{self, Credentials, Mode},
};

use super::{
    TOKEN_VARIABLE, checks, disks, firewall,
    machine::{self, Machine, Member},
    membership, metrics,
    options::MachineArgs,
    progress::{Admission, Progress},
    readdress::Move,
    readiness, rejoin,
    remote::Remote,
    services::{self, Running, Service, Start},
    settings::{self, Settings},
    token::Token,
};

const TOKEN_BYTES_MAX: u64 = 64 << 10;

/// The token, and the settings of the joining machine.
#[derive(Debug, clap::Args)]
pub struct JoinArgs {
    #[arg(hide = true)]
    token: Option<String>,
    /// File with the token from `setup` or `join-token create` (default `TIDEWATER_JOIN_TOKEN`, or standard input)
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Only vote, as the third machine of a cluster with two hosts
    #[arg(long, conflicts_with = "disks")]
    witness: bool,
    /// Vote even if the cluster already has three voters
    #[arg(long)]
    voter: bool,
    #[command(flatten)]
    machine: MachineArgs,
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
    let config = machine::config_directory(args.machine.config_dir.as_deref())?;
    let may_move = args.machine.address.is_some() && Progress::of_server(&config).is_some();
    let token = read_token(args, may_move)?.map(|text| Token::parse(&text)).transpose()?;
    if token.as_ref().is_some_and(Token::is_server) {
        checks::caller(&args.machine)?;
    }
    let lock = machine::lock(&config)?;
    let server = args.machine.address.zip(Progress::of_server(&config));
    let moving =
        server.map(|(address, (progress, admission))| Move { progress, admission, address });
    let Some(token) = token else {
        let moving =
            moving.ok_or_else(|| Failure::new(Code::Usage, "this machine needs a join token"))?;
        return moving.run(&args.machine, (config, lock), timeout, on_joined);
    };
    let progress = Progress::load(&config, &format!("join-{}", token.id()))?;
    if let Some(moving) =
        moving.filter(|moving| moving.progress.claim == progress.claim && moving.is_needed(&config))
    {
        return moving.run(&args.machine, (config, lock), timeout, on_joined);
    }
    let token = &for_this_host(token, args, progress.admission.as_ref())?;
    let machine = &Machine::new(&args.machine, config, tls_directory, Member::of(token))?;
    if token.rejoins {
        return on_joined(&runtime()?.block_on(rejoin::run(token, machine, progress, timeout))?);
    }
    disks::mount_recorded(machine)?;
    let mut join = Join { args, token, machine, progress, timeout };
    services::supervise(machine, lock, async |running| join.run(running).await, on_joined)
}

/// Fills in what a token leaves to each host: its name, and whether it is a witness.
fn for_this_host(
    mut token: Token,
    args: &JoinArgs,
    earlier: Option<&Admission>,
) -> Result<Token, Failure> {
    if token.name.is_empty() {
        token.name = args.machine.host_name(earlier)?;
    } else if args.machine.name.as_ref().is_some_and(|name| *name != token.name) {
        return Err(Failure::new(Code::Usage, format!("this token is for {}", token.name))
            .hint("omit --name, or ask for another token"));
    }
    if (args.witness || args.voter) && !token.runs_meta {
        return Err(Failure::new(Code::Usage, "this token allows no meta node").hint(
            "--witness and --voter need a token from a plain `tidewater join-token create`",
        ));
    }
    let was_witness = earlier.map(|earlier| earlier.is_witness);
    if args.witness && was_witness == Some(false) {
        return Err(Failure::new(Code::Conflict, format!("{} has already joined as a host", token.name))
            .hint("remove it with `tidewater host remove`, and join with empty directories and a new token"));
    }
    if (args.witness || was_witness == Some(true)) && !token.is_witness {
        // A sealed certificate is bound to every field of its token.
        if !token.enrols {
            return Err(Failure::new(Code::Usage, "this token is not for a witness")
                .hint("create one with `--run witness`"));
        }
        token.is_witness = true;
        token.runs_chunkserver = false;
    }
    Ok(token)
}

/// Replaces this process with one that has `token` in its environment, because every user can read a command line.
fn restart_without(token: &str) -> io::Error {
    let args = std::env::args_os().skip(1).filter(|arg| arg != token);
    match std::env::current_exe() {
        Ok(binary) => Command::new(binary).args(args).env(TOKEN_VARIABLE, token).exec(),
        Err(error) => error,
    }
}

/// Returns `None` only if the token `is_optional`.
fn read_token(args: &JoinArgs, is_optional: bool) -> Result<Option<String>, Failure> {
    if let Some(token) = args.token.as_deref().filter(|text| *text != "-") {
        Token::parse(token)?;
        return Err(anyhow::Error::from(restart_without(token)).into());
    }
    let inherited = std::env::var(TOKEN_VARIABLE).ok().filter(|text| !text.is_empty());
    let file = args.token_file.as_deref().filter(|path| *path != Path::new("-"));
    let inherited = inherited.filter(|_| args.token.is_none() && args.token_file.is_none());
    let mut text = String::new();
    let read = match (inherited, file) {
        (Some(text), _) => return Ok(Some(text)),
        (None, Some(path)) => {
            File::open(path).and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_string(&mut text))
        }
        (None, None) if is_optional && io::stdin().is_terminal() => return Ok(None),
        (None, None) if io::stdin().is_terminal() => {
            eprint!("Join token: ");
            io::stdin().lock().take(TOKEN_BYTES_MAX).read_line(&mut text)
        }
        (None, None) => io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut text),
    };
    let source =
        file.map_or_else(|| "standard input".to_owned(), |path| path.display().to_string());
    let reason = match read {
        Ok(_) if !text.trim().is_empty() => return Ok(Some(text)),
        Ok(_) if is_optional && file.is_none() => return Ok(None),
        Ok(_) => "it is empty".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Code::Usage, format!("cannot read a join token from {source}: {reason}"))
        .hint(format!("give the token on standard input, in --token-file or in {TOKEN_VARIABLE}")))
}

impl<'a> Join<'a> {
    async fn run(&mut self, running: &mut Running) -> Result<Joined, Failure> {
        let args = &self.args.machine;
        let token = self.token;
        let machine = self.machine;
        let start = Start::choose(args.start, machine).await?;
        match &self.progress.admission {
            None => checks::unused(machine, &token.pins)?,
            Some(earlier) if self.progress.finished && token.enrols && token.runs_meta => {
                args.check_same_address(&machine.config_file(Service::Meta), earlier)?;
                checks::same_meta_node(machine, earlier)?;
            }
            Some(_) => {}
        }
        let layout = checks::options(machine, args, start, self.progress.finished)?;
        // A repeated join starts its servers before it contacts the cluster, which may need them for its quorum.
        let admission = match self.progress.admission.clone() {
            Some(admission) => admission,
            None => self.claim().await?,
        };
        firewall::advise(machine, args, &admission).await;
        let credentials = Credentials::load(&machine.tls, Mode::Require)?;
        tls::install(Some(credentials.clone()));
        let is_unfinished = !self.progress.finished;
        if is_unfinished {
            layout.apply(machine)?;
            layout.label(&admission.cluster)?;
            Settings { args, machine, admission: &admission }.write()?;
            if token.enrols && start == Start::Systemd && machine.member.servers().next().is_some()
            {
                services::disable_unused(machine).await?;
            }
        }
        metrics::expose(machine, args, &admission, !is_unfinished)?;
        for service in machine.member.servers() {
            running.start(service, start, machine, is_unfinished).await?;
        }
        if is_unfinished {
            running.during(self.finish(&admission, start)).await?;
        } else if token.enrols {
            membership::check(&credentials, &admission, token.runs_meta).await?;
        }
        if start == Start::None && !machine.member.services.is_empty() {
            eprintln!("start the servers with:");
            services::print_commands(machine);
        }
        if !self.progress.finished {
            eprintln!("then run this command again, to add the meta node to the cluster");
        }
        if !token.is_server() {
            let file = quoted(&machine.environment_file().to_string_lossy());
            eprintln!("to use the cluster from a shell, run: set -a; . {file}; set +a");
        }
        Ok(Joined::of(machine, &admission, self.progress.finished))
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
        self.progress.store()?;
        let machine = self.machine;
        let remote = self.remote(&self.token.endpoints);
        let (reply, address) = if self.token.enrols {
            let hosts = Vec::from_iter(self.args.machine.address.map(|ip| ip.to_string()));
            let (reply, address, files) = remote.enrol(&hosts, self.timeout).await?;
            files.write(&machine.tls, machine.owner.as_ref())?;
            (reply, address)
        } else {
            let (reply, address) = remote.send(Step::Claim, self.timeout).await?;
            let contents = self.token.open(&reply.sealed).ok_or_else(|| {
                Failure::new(Code::Other, "cannot decrypt the certificate that the cluster sent")
                    .hint("the token has been altered; ask an administrator for a new one")
            })?;
            machine.write_tls_directory(&contents)?;
            (reply, address)
        };
        let admission = Admission {
            cluster: reply.cluster,
            endpoints: reply.endpoints,
            meta_id: reply.meta_id,
            address,
            name: machine.member.name.clone(),
            is_witness: machine.member.is_witness,
            exposes_metrics: reply.exposes_metrics,
        };
        self.progress.admission = Some(admission.clone());
        self.progress.store()?;
        Ok(admission)
    }

    /// Adds the servers to the cluster and uses the token up, unless the meta node has yet to be started by hand.
    async fn finish(&mut self, admission: &Admission, start: Start) -> Result<(), Failure> {
        let remote = self.remote(&admission.endpoints);
        if self.token.runs_meta {
            let address = settings::meta_address(&self.machine.config_file(Service::Meta))?;
            if !readiness::meta_node(&address, admission.meta_id, start).await? {
                return Ok(());
            }
            let must_vote = self.args.voter || self.token.always_votes || self.token.is_witness;
            remote.add_meta_node(address, self.token.enrols && !must_vote, self.timeout).await?;
        }
        let cluster =
            Cluster::builder().endpoints(&admission.endpoints).timeout(self.timeout).build()?;
        readiness::chunkserver(self.machine, &cluster, start).await?;
        // The certificate may have been revoked since the token was created.
        cluster.status(rpc::StatusRequest {}).await.map_err(|error| {
            Failure::from(error)
                .hint("if the token's certificate has been revoked, ask for a new token")
        })?;
        remote.send(Step::Finish, self.timeout).await?;
        self.progress.finished = true;
        self.progress.store()
    }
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

impl Joined {
    pub(super) fn of(machine: &Machine, admission: &Admission, is_finished: bool) -> Self {
        let member = &machine.member;
        Self {
            name: member.name.clone(),
            role: member.role.clone(),
            cluster: admission.cluster.clone(),
            state: if is_finished { "joined" } else { "awaiting-meta-node" },
            servers: member.servers().map(Service::name).collect(),
            meta_id: member.runs(Service::Meta).then_some(admission.meta_id),
            config_dir: machine.config.display().to_string(),
            tls_dir: machine.tls.display().to_string(),
        }
    }
}
