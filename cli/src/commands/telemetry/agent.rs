//! `tidewater agent`: reports the CPU, memory and network use of a program instance.

use std::{
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
};

use rustix::process::{Pid, Signal, kill_process};
use tidewater_base::process::stop_signal;
use tidewater_client::profile::{Profiler, Sampler, Target};
use tidewater_proto::rpc;
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    commands::Context,
    failure::{Code, Failure},
};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Agent {
    #[command(subcommand)]
    verb: Option<Verb>,
    #[command(flatten)]
    profile: Profile,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Sample a process, a cgroup or a command; the default without a subcommand
    Profile(Profile),
    /// Run a program on its mounted volumes, as the active instance or a standby; needs root
    Run(Box<crate::commands::failover::agent::RunArgs>),
}

#[derive(Debug, clap::Args)]
struct Profile {
    /// Program name; registered if necessary
    #[arg(long, required = true)]
    program: Option<String>,
    /// Instance id (default: the host name)
    #[arg(long)]
    instance: Option<String>,
    /// Sample this process and its descendants until they exit
    #[arg(long, conflicts_with_all = ["cgroup", "command"])]
    #[arg(required_unless_present_any = ["cgroup", "command"])]
    pid: Option<u32>,
    /// Sample this cgroup, given as a directory or relative to /sys/fs/cgroup
    #[arg(long, value_name = "PATH", conflicts_with = "command")]
    cgroup: Option<PathBuf>,
    /// Run and sample this command, and exit with its status
    #[arg(last = true)]
    command: Vec<OsString>,
}

pub(super) async fn run(context: &Context, agent: Agent) -> Result<(), Failure> {
    match agent.verb.unwrap_or(Verb::Profile(agent.profile)) {
        Verb::Profile(args) => profile(context, args).await,
        Verb::Run(args) => crate::commands::failover::agent::run(context, *args).await,
    }
}

fn failure(error: &io::Error, message: String) -> Failure {
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    Failure::new(if is_missing { Code::NotFound } else { Code::Other }, message)
}

fn cannot_sample(error: &io::Error) -> Failure {
    failure(error, format!("cannot sample the program: {error}"))
}

/// Also accepts the form in `/proc/PID/cgroup`, which starts with a slash.
fn cgroup_directory(path: PathBuf) -> PathBuf {
    let below_root = Path::new(CGROUP_ROOT).join(path.strip_prefix("/").unwrap_or(&path));
    if !path.join("cgroup.procs").exists() && below_root.exists() { below_root } else { path }
}

async fn profile(context: &Context, args: Profile) -> Result<(), Failure> {
    let host = tidewater_proto::host_name::current();
    let program = args.program.unwrap_or_default();
    let instance = args.instance.unwrap_or_else(|| host.clone());
    let cgroup = args.cgroup.map(|path| Target::Cgroup(cgroup_directory(path)));
    let target = args.pid.map(Target::Pid).or(cgroup);
    if let Some(target) = &target {
        // A wrong target must fail before the instance is registered.
        Sampler::new(target.clone()).map_err(|error| cannot_sample(&error))?;
    }
    // An empty report registers the instance, and shows a wrong name or endpoint at once.
    let report = rpc::ResourceReport { program, instance, host, ..Default::default() };
    match context.cluster.report_resources(report.clone()).await {
        Err(error) if error.is_transient() && target.is_none() => {
            eprintln!("warning: {error}; running the command anyway");
        }
        registered => drop(registered?),
    }
    let start = |target| context.cluster.profile(&report.program, &report.instance, target);
    let Some(target) = target else { return run_command(&args.command, start).await };
    let stop = stop_signal()?;
    let profiler = start(target).map_err(|error| cannot_sample(&error))?;
    tokio::select! {
        () = stop => {}
        ended = profiler.finished() => ended.map_err(|error| cannot_sample(&error))?,
    }
    context.output.done()
}

/// Runs the command, forwards stop signals to it, and exits as it does.
async fn run_command(
    command: &[OsString],
    start: impl FnOnce(Target) -> io::Result<Profiler>,
) -> Result<(), Failure> {
    let listen = |kind| signal(kind).map_err(anyhow::Error::from);
    let mut interrupt = listen(SignalKind::interrupt())?;
    let mut terminate = listen(SignalKind::terminate())?;
    let mut child =
        tokio::process::Command::new(&command[0]).args(&command[1..]).spawn().map_err(|error| {
            failure(&error, format!("cannot run {}: {error}", command[0].display()))
        })?;
    // The pid stays valid until `wait` has reaped the child.
    let id = child.id().expect("not reaped yet");
    let pid = Pid::from_raw(id.cast_signed()).expect("a pid is positive");
    let _profiler =
        start(Target::Pid(id)).inspect_err(|error| eprintln!("warning: {}", cannot_sample(error)));
    loop {
        let signal = tokio::select! {
            status = child.wait() => {
                let status = status.map_err(anyhow::Error::from)?;
                std::process::exit(status.code().unwrap_or(128 + status.signal().unwrap_or(0)));
            }
            _ = interrupt.recv() => Signal::INT,
            _ = terminate.recv() => Signal::TERM,
        };
        if let Err(error) = kill_process(pid, signal) {
            eprintln!("warning: cannot signal the command: {error}");
        }
    }
}
