//! Command-line parsing, dispatch and error reporting.

use std::{
    io::{IsTerminal, Write as _},
    path::PathBuf,
    process::ExitCode,
};

use clap::{CommandFactory, Parser, Subcommand, error::ErrorKind};
use tidewater_base::process::runtime;
use tidewater_client::{Cluster, tls};
use tidewater_proto::meta_client::store;

use crate::{
    commands::{
        Context, attach, backup, cert, cluster as cluster_verbs, debug, demo, event, failover,
        health, host, iscsi, job, join, join_token, migration, node, policy, predict, program,
        quota, schedule, segment, snapshot, standby, status, telemetry, tiering, up, vm, volume,
        webhook,
    },
    console,
    failure::{Code, Failure},
    help, lenient, meta_nodes,
    output::{Format, Output},
    server,
    target::{self, Caller},
    units::Span,
};

/// A distributed block store. Run `tidewater demo` to try it.
#[derive(Debug, Parser)]
#[command(name = "tidewater", version = crate::version::text(), max_term_width = 100)]
pub(crate) struct Args {
    #[command(flatten, next_help_heading = "Global options")]
    global: Global,
    #[command(subcommand)]
    noun: Noun,
}

/// Flags that every command understands.
#[derive(Debug, clap::Args)]
pub(crate) struct Global {
    /// Comma-separated meta node addresses, as host:port (default: this host's cluster, or 127.0.0.1:7400)
    #[arg(
        long,
        global = true,
        env = "TIDEWATER_ENDPOINT",
        value_delimiter = ',',
        value_parser = trimmed
    )]
    endpoint: Vec<String>,
    /// Directory with the TLS certificate, key and CA (default `TIDEWATER_TLS_DIR`, this host's own, or plaintext)
    #[arg(long, global = true, value_name = "DIR")]
    tls_dir: Option<PathBuf>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    output: Format,
    /// Omit table headers
    #[arg(long, global = true)]
    no_headers: bool,
    /// Print sizes in tables as exact byte counts
    #[arg(long, global = true)]
    bytes: bool,
    /// How long to wait for the cluster
    #[arg(long, global = true, default_value = "10s")]
    timeout: Span,
    /// Skip yes/no prompts (commands that destroy data need --confirm instead)
    #[arg(short, long, global = true)]
    yes: bool,
}

/// Allows spaces after the commas in an environment variable.
#[expect(clippy::unnecessary_wraps, reason = "the signature of a clap value parser")]
fn trimmed(text: &str) -> Result<String, std::convert::Infallible> {
    Ok(text.trim().to_owned())
}

#[derive(Debug, Subcommand)]
enum Noun {
    /// Watch a temporary cluster balance its load ahead of each peak, or export a volume with --serve
    Demo(demo::DemoArgs),
    /// Run a persistent single-machine cluster with a gateway and the console
    Up(up::UpArgs),
    /// Run or restore a meta node
    #[command(subcommand)]
    Meta(server::MetaVerb),
    /// Run a chunkserver
    #[command(subcommand)]
    Chunkserver(server::ChunkserverVerb),
    /// Run an NBD gateway
    #[command(subcommand)]
    Gateway(server::GatewayVerb),
    /// Run the web console, and log in to it
    #[command(subcommand)]
    Console(console::Verb),
    /// Manage the metadata cluster and its members
    #[command(subcommand)]
    Cluster(cluster_verbs::Verb),
    /// List hosts, take them out for maintenance and remove them
    #[command(subcommand)]
    Host(host::Verb),
    /// List, cordon, drain and remove chunkservers
    #[command(subcommand)]
    Node(node::Verb),
    /// Manage volumes and the trash
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Take, compare, roll back and clone snapshots
    #[command(subcommand)]
    Snapshot(snapshot::Verb),
    /// Back up volumes to a directory or S3, and restore them
    #[command(subcommand)]
    Backup(BackupVerb),
    /// Follow another cluster's backups, and fail over between sites
    #[command(subcommand)]
    Standby(standby::Verb),
    /// Protect volumes with scheduled snapshots and backups
    #[command(subcommand)]
    Policy(policy::Verb),
    /// Cap the provisioned size of volumes
    #[command(subcommand)]
    Quota(quota::Verb),
    /// List and cancel long operations
    #[command(subcommand)]
    Job(job::Verb),
    /// Inspect, pause and roll back volume migrations
    #[command(subcommand)]
    Migration(migration::Verb),
    #[command(flatten)]
    Telemetry(telemetry::Noun),
    #[command(flatten)]
    Predict(predict::Noun),
    #[command(flatten)]
    Tiering(tiering::Noun),
    #[command(flatten)]
    Failover(failover::Noun),
    /// Manage the programs that use volumes
    #[command(subcommand)]
    Program(program::Verb),
    /// Inspect segments, move primaries and force recovery
    #[command(subcommand)]
    Segment(segment::Verb),
    /// List and detach the clients of volumes
    #[command(subcommand)]
    Attach(attach::Verb),
    /// Connect volumes to libvirt and QEMU
    #[command(subcommand)]
    Vm(vm::Verb),
    /// Serve volumes over iSCSI, to hosts that cannot run the client
    #[command(subcommand)]
    Iscsi(iscsi::Verb),
    /// Create a certificate authority, and issue and revoke certificates
    #[command(subcommand)]
    Cert(cert::Verb),
    /// Create, list and delete the tokens that add machines
    #[command(subcommand, alias = "token")]
    JoinToken(join_token::Verb),
    /// Create a cluster with TLS, with this machine as its first host
    Setup(Box<tidewater_join::SetupArgs>),
    /// Add this machine to a cluster with a join token
    Join(Box<tidewater_join::JoinArgs>),
    /// Read the audit log
    #[command(subcommand)]
    Event(event::Verb),
    /// Send findings and failovers to a chat or paging service
    #[command(subcommand)]
    Webhook(webhook::Verb),
    /// Show a summary of the cluster
    Status,
    /// Check cluster health; exit with code 6 if there are problems
    Health,
    /// Inspect the data directory of a stopped server
    #[command(subcommand)]
    Debug(debug::Verb),
    /// Print a completion script
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Write the manual pages
    Man {
        /// Directory for the pages
        directory: PathBuf,
    },
    /// Print the version
    Version,
}

#[derive(Debug, Subcommand)]
enum BackupVerb {
    #[command(flatten)]
    Once(backup::Verb),
    /// Mount a backup read-only to get files back, until `umount`; needs root, but no cluster
    Mount(backup::mount::Args),
    /// Back up volumes and update standbys at an interval, until stopped
    Schedule(schedule::Args),
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    tidewater_launcher::follow_parent();
    tidewater_launcher::use_own_binary();
    tidewater_proto::host_name::initialise(tidewater_join::configured_host_name);
    meta_nodes::remember_for_user();
    if let Some(code) = crate::helper::run().or_else(crate::fstab::run) {
        return code;
    }
    let args = match parse() {
        Ok(args) => args,
        Err(error) => return report_usage(&error),
    };
    let format = args.global.output;
    let result = run(args);
    store::finish_saving();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            report(&failure, format);
            ExitCode::from(failure.code.exit())
        }
    }
}

/// Parses the command line. The help text is built only after a first attempt fails, which keeps start-up cheap.
fn parse() -> Result<Args, clap::Error> {
    lenient::parse(Args::command(), std::env::args_os()).or_else(|error| {
        let mut command = help::extend(Args::command());
        if error.kind() == ErrorKind::MissingSubcommand {
            // clap shows help for a command without arguments, but counts a set variable as an argument.
            command = command.mut_arg("endpoint", |arg| arg.env(None::<&str>));
        }
        lenient::parse(command, std::env::args_os())
    })
}

fn report(failure: &Failure, format: Format) {
    let text = match &failure.hint {
        _ if format.is_json() || crate::commands::form::is_caller() => failure.json().to_string(),
        Some(hint) => format!("error: {failure}\n  {hint}"),
        None => format!("error: {failure}"),
    };
    // The exit code must be the failure's even if standard error cannot be written.
    drop(writeln!(std::io::stderr(), "{text}"));
}

/// Prints help or a usage error. Parsing failed, so the raw arguments are searched for `-o json`.
fn report_usage(error: &clap::Error) -> ExitCode {
    if error.exit_code() == 0 {
        print!("{}", error.render().ansi_if(std::io::stdout().is_terminal()));
        return ExitCode::SUCCESS;
    }
    let words: Vec<_> =
        std::env::args_os().map(|word| word.to_string_lossy().to_lowercase()).collect();
    let json = words.iter().any(|w| w.starts_with("-ojson") || w.starts_with("--output=json"))
        || words
            .windows(2)
            .any(|w| matches!(&*w[0], "-o" | "--output") && w[1].starts_with("json"));
    if json || crate::commands::form::is_caller() {
        let text = error.render().to_string();
        let message = text.trim_start_matches("error: ").trim_end();
        report(&Failure::new(Code::Usage, message), Format::Json);
    } else {
        eprint!("{}", error.render().ansi_if(std::io::stderr().is_terminal()));
    }
    ExitCode::from(Code::Usage.exit())
}

trait Rendered {
    fn ansi_if(&self, terminal: bool) -> String;
}

impl Rendered for clap::builder::StyledStr {
    fn ansi_if(&self, terminal: bool) -> String {
        if terminal && std::env::var_os("NO_COLOR").is_none() {
            self.ansi().to_string()
        } else {
            self.to_string()
        }
    }
}

/// The role in which a command uses this host's cluster, if it does.
fn caller(noun: &Noun) -> Option<Caller> {
    match noun {
        Noun::Gateway(server::GatewayVerb::Run { config: None, .. }) => Some(Caller::Server),
        Noun::Volume(verb) if verb.is_local() => None,
        Noun::Demo(_)
        | Noun::Backup(BackupVerb::Mount(_))
        | Noun::Up(_)
        | Noun::Setup(_)
        | Noun::Join(_)
        | Noun::Meta(_)
        | Noun::Chunkserver(_)
        | Noun::Gateway(_)
        | Noun::Vm(vm::Verb::Hook(_) | vm::Verb::Socket(_))
        | Noun::Debug(_)
        | Noun::Man { .. }
        | Noun::Completion { .. }
        | Noun::Version => None,
        _ => Some(Caller::Admin),
    }
}

/// systemd does not restart a service after a usage error, so a wrong clock at boot must not cause one.
fn load_credentials(directory: &std::path::Path, noun: &Noun) -> Result<tls::Credentials, Failure> {
    let is_service = matches!(
        noun,
        Noun::Failover(_)
            | Noun::Iscsi(iscsi::Verb::Run(_))
            | Noun::Telemetry(telemetry::Noun::Agent(_))
            | Noun::Backup(_)
    );
    tls::Credentials::load(directory, tls::Mode::Require).map_err(|error| {
        if is_service && error.is_out_of_date {
            Failure::new(Code::Other, error.to_string())
        } else {
            error.into()
        }
    })
}

fn run(args: Args) -> Result<(), Failure> {
    let Args { mut global, noun } = args;
    let caller = caller(&noun);
    global.endpoint = target::choose(&global.endpoint, global.tls_dir.is_some(), caller);
    if matches!(noun, Noun::Up(_)) && global.tls_dir.is_some() {
        return Err(Failure::new(Code::Usage, "`tidewater up` does not support TLS")
            .hint("omit --tls-dir, or run the servers separately; see docs/guides/deploy.md"));
    }
    let is_local = matches!(&noun, Noun::Volume(verb) if verb.is_local())
        || matches!(noun, Noun::Backup(BackupVerb::Mount(_)));
    if is_local || matches!(noun, Noun::Demo(_) | Noun::Up(_) | Noun::Setup(_) | Noun::Join(_)) {
        // These commands must work with a revoked certificate, start a cluster of their own, or have no certificate yet.
        tls::install(None);
    } else if let Some(directory) = &global.tls_dir {
        tls::install(Some(load_credentials(directory, &noun)?));
    }
    if matches!(noun, Noun::Demo(_) | Noun::Up(_)) {
        // A launched cluster leaves nothing in the user's home directory.
        store::install(None);
    }
    let result = match noun {
        Noun::Demo(args) => demo::run(args),
        Noun::Up(args) => up::run(&args),
        Noun::Setup(args) => {
            let print = |new: &_| join::print_new_cluster(output(&global), new);
            tidewater_join::set_up(&args, global.tls_dir.as_deref(), global.timeout.0, print)
        }
        Noun::Join(args) => {
            let print = |joined: &_| output(&global).one(joined);
            tidewater_join::run(&args, global.tls_dir.as_deref(), global.timeout.0, print)
        }
        Noun::Console(console::Verb::Run(args)) => console::run(args, &global.endpoint),
        Noun::Man { directory } => crate::manual::write(help::extend(Args::command()), &directory),
        Noun::Meta(verb) => server::run_meta(verb),
        Noun::Chunkserver(verb) => server::run_chunkserver(verb),
        Noun::Gateway(verb) => server::run_gateway(verb, &global.endpoint),
        Noun::Cert(verb) => {
            cert::run(output(&global), verb, &global.endpoint, global.timeout.0, global.yes)
        }
        Noun::Vm(vm::Verb::Hook(args)) => vm::hook::run(&args, &global.endpoint, global.timeout.0),
        Noun::Vm(vm::Verb::Socket(args)) => {
            vm::socket::run(output(&global), args, global.timeout.0)
        }
        Noun::Debug(verb) => debug::run(output(&global), verb),
        Noun::Completion { shell } => {
            clap_complete::generate(
                shell,
                &mut Args::command(),
                "tidewater",
                &mut std::io::stdout(),
            );
            Ok(())
        }
        Noun::Version => output(&global).one(&crate::version::Version::current()),
        Noun::Backup(BackupVerb::Mount(args)) => {
            runtime()?.block_on(Box::pin(backup::mount::run(output(&global), &args)))
        }
        // Mounts, agents and supervisors handle their own signals.
        noun @ (Noun::Failover(_)
        | Noun::Iscsi(iscsi::Verb::Run(_))
        | Noun::Telemetry(_)
        | Noun::Snapshot(snapshot::Verb::Mount(_))
        | Noun::Volume(volume::Verb::Mount(_) | volume::Verb::Device(_))) => {
            run_verb(&global, noun, false)
        }
        noun => run_verb(&global, noun, true),
    };
    match result {
        Err(failure) if caller.is_some() => match runtime() {
            Ok(runtime) => Err(runtime.block_on(target::explain(failure, &global.endpoint))),
            Err(_) => Err(failure),
        },
        other => other,
    }
}

fn output(global: &Global) -> Output {
    Output { format: global.output, headers: !global.no_headers, exact: global.bytes }
}

/// Runs an administrative command inside this process and returns its standard output.
pub(crate) fn query(words: &[String]) -> Result<String, Failure> {
    let words = std::iter::once("tidewater").chain(words.iter().map(String::as_str));
    let Args { global, noun } = Args::try_parse_from(words)
        .map_err(|error| Failure::new(Code::Usage, error.kind().to_string()))?;
    match crate::output::capture(|| run_verb(&global, noun, false)) {
        // `health` prints its findings and then fails.
        (Ok(()) | Err(Failure { code: Code::Unhealthy, .. }), printed) => Ok(printed),
        (Err(failure), _) => Err(failure),
    }
}

pub(crate) fn check_endpoint(endpoint: &str) -> Result<(), Failure> {
    let parts = endpoint.rsplit_once(':');
    match parts.map(|(host, port)| (host.is_empty(), port.parse::<u16>())) {
        Some((false, Ok(_))) => Ok(()),
        _ => Err(Failure::new(Code::Usage, format!("invalid endpoint {endpoint:?}"))
            .hint("an endpoint is host:port; several are separated by commas")),
    }
}

fn run_verb(global: &Global, noun: Noun, handles_signals: bool) -> Result<(), Failure> {
    let Span(timeout) = global.timeout;
    for endpoint in &global.endpoint {
        check_endpoint(endpoint)?;
    }
    tls::current()?;
    let cluster = Cluster::builder().endpoints(&global.endpoint).timeout(timeout).build()?;
    let context = Context { cluster, output: output(global), timeout, yes: global.yes };
    let runtime = runtime()?;
    let command = Box::pin(async {
        meta_nodes::follow(context.cluster.endpoints());
        match noun {
            Noun::Cluster(verb) => cluster_verbs::run(&context, verb).await,
            Noun::Host(verb) => host::run(&context, verb).await,
            Noun::Node(verb) => node::run(&context, verb).await,
            Noun::Volume(verb) => volume::run(&context, verb).await,
            Noun::Program(verb) => program::run(&context, verb).await,
            Noun::Segment(verb) => segment::run(&context, verb).await,
            Noun::Standby(verb) => Box::pin(standby::run(&context, verb)).await,
            Noun::Backup(BackupVerb::Schedule(args)) => {
                Box::pin(schedule::run(&context, args)).await
            }
            Noun::Backup(BackupVerb::Once(verb)) => Box::pin(backup::run(&context, verb)).await,
            Noun::Attach(verb) => attach::run(&context, verb).await,
            Noun::Event(verb) => event::run(&context, verb).await,
            Noun::Policy(verb) => Box::pin(policy::run(&context, verb)).await,
            Noun::Quota(verb) => quota::run(&context, verb).await,
            Noun::Job(verb) => job::run(&context, verb).await,
            Noun::JoinToken(verb) => join_token::run(&context, verb).await,
            Noun::Migration(verb) => migration::run(&context, verb).await,
            Noun::Snapshot(verb) => snapshot::run(&context, verb).await,
            Noun::Telemetry(noun) => telemetry::run(&context, noun).await,
            Noun::Predict(noun) => predict::run(&context, noun).await,
            Noun::Tiering(noun) => tiering::run(&context, noun).await,
            Noun::Failover(noun) => failover::run(&context, noun).await,
            Noun::Vm(vm::Verb::Disk(args)) => vm::disk::run(&context, args).await,
            Noun::Console(console::Verb::Login(args)) => console::link::run(&context, args).await,
            Noun::Iscsi(verb) => Box::pin(iscsi::run(&context, verb)).await,
            Noun::Webhook(verb) => webhook::run(&context, verb).await,
            Noun::Status => status::run(&context).await,
            Noun::Health => health::run(&context).await,
            Noun::Demo(_)
            | Noun::Up(_)
            | Noun::Setup(_)
            | Noun::Join(_)
            | Noun::Console(console::Verb::Run(_))
            | Noun::Man { .. }
            | Noun::Meta(_)
            | Noun::Chunkserver(_)
            | Noun::Gateway(_)
            | Noun::Cert(_)
            | Noun::Backup(BackupVerb::Mount(_))
            | Noun::Debug(_)
            | Noun::Vm(vm::Verb::Hook(_) | vm::Verb::Socket(_))
            | Noun::Completion { .. }
            | Noun::Version => unreachable!("handled before a connection is made"),
        }
    });
    if handles_signals {
        runtime.block_on(crate::interrupt::guard(&context.cluster, command))
    } else {
        runtime.block_on(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_tree_is_consistent() {
        Args::command().debug_assert();
    }
}
