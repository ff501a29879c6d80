//! Starts a new machine's servers, as systemd units or as children of this process.

use std::{fs::File, net::SocketAddr, path::Path, process::Stdio, time::Duration};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tidewater_base::{
    failure::{Code, Failure},
    process::{PARENT_VARIABLE, runtime, stop_signal},
};
use tidewater_proto::{shell::quoted, tls::HOST_CONSOLE_DIR};
use tokio::process::{Child, Command};

use super::{TOKEN_VARIABLE, checks, machine::Machine, settings::meta_address};

/// Exists while systemd manages the machine; see `sd_booted(3)`.
pub(super) const SYSTEMD_RUNS: &str = "/run/systemd/system";
const POLL: Duration = Duration::from_millis(500);
/// The same as the units' `TimeoutStopSec`.
const STOP_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Meta,
    Chunkserver,
    Console(SocketAddr),
}

impl Service {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Chunkserver => "chunkserver",
            Self::Console(_) => "console",
        }
    }

    fn unit(self) -> String {
        format!("tidewater-{}.service", self.name())
    }

    /// The arguments of `tidewater` that run the server without systemd.
    fn arguments(self, machine: &Machine) -> Vec<String> {
        let mut words = vec![self.name().to_owned(), "run".to_owned()];
        if let Self::Console(listen) = self {
            let endpoint = meta_address(&machine.config_file(Self::Meta));
            let tls = machine.tls.with_file_name(HOST_CONSOLE_DIR);
            words.push(format!("--listen={listen}"));
            words.push(format!("--tls-dir={}", tls.display()));
            words.extend(endpoint.map(|endpoint| format!("--endpoint={endpoint}")));
        } else {
            words.push("--config".to_owned());
            words.push(machine.config_file(self).display().to_string());
        }
        words
    }
}

/// Prints the commands that run the machine's servers without systemd.
pub(super) fn print_commands(machine: &Machine) {
    let user =
        machine.owner.as_ref().map(|owner| format!("runuser -u {} -- ", quoted(&owner.name)));
    let user = user.unwrap_or_default();
    for service in &machine.member.services {
        let words: Vec<_> = service.arguments(machine).iter().map(|word| quoted(word)).collect();
        eprintln!("  {user}tidewater {}", words.join(" "));
    }
}

/// Runs `install` under `lock`, reports its result, and then runs any foreground servers until SIGINT or SIGTERM.
pub(super) fn supervise<T>(
    machine: &Machine,
    lock: File,
    install: impl AsyncFnOnce(&mut Running) -> Result<T, Failure>,
    report: impl FnOnce(&T) -> Result<(), Failure>,
) -> Result<(), Failure> {
    runtime()?.block_on(async {
        let stop = stop_signal()?;
        let mut running = Running::default();
        let mut is_installed = false;
        let work = Box::pin(async {
            let result = install(&mut running).await?;
            drop(lock);
            is_installed = true;
            report(&result)?;
            if running.children.is_empty() {
                return Ok(());
            }
            eprintln!("the servers run until SIGINT or SIGTERM; to start them again, repeat this command or run:");
            print_commands(machine);
            Err::<(), Failure>(running.failed().await)
        });
        let ended = tokio::select! {
            result = work => Some(result),
            () = stop => None,
        };
        running.stop().await;
        match ended {
            Some(result) => result,
            None if is_installed => Ok(()),
            None => Err(Failure::new(Code::Interrupted, "interrupted").hint("run this command again to continue")),
        }
    })
}

/// Value of `--start`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Start {
    /// Enable and start the package's units
    Systemd,
    /// Run the servers until SIGINT or SIGTERM
    Foreground,
    /// Print the commands that start the servers
    None,
}

impl Start {
    /// Chooses systemd if it has units that read this machine's configuration files.
    pub(super) async fn choose(wanted: Option<Self>, machine: &Machine) -> Result<Self, Failure> {
        match wanted {
            Some(start @ (Self::Foreground | Self::None)) => Ok(start),
            Some(Self::Systemd) => check_units(machine).await.map(|()| Self::Systemd),
            None if Path::new(SYSTEMD_RUNS).exists() && check_units(machine).await.is_ok() => {
                Ok(Self::Systemd)
            }
            None => Ok(Self::Foreground),
        }
    }
}

async fn check_units(machine: &Machine) -> Result<(), Failure> {
    for &service in &machine.member.services {
        let unit = service.unit();
        let file = machine.config_file(service);
        if !systemctl(&["cat", &unit]).await?.contains(&*file.to_string_lossy()) {
            return Err(Failure::new(
                Code::Usage,
                format!("{unit} does not read {}", file.display()),
            )
            .hint("omit --config-dir, or use --start foreground"));
        }
    }
    Ok(())
}

/// Disables the units of servers that a new host does not run, and that have no data. One that is left from an earlier
/// membership would otherwise register with its old settings at the next boot.
pub(super) async fn disable_unused(machine: &Machine) -> Result<(), Failure> {
    for service in [Service::Meta, Service::Chunkserver] {
        if !machine.member.runs(service) && !checks::has_data(machine, service)? {
            systemctl(&["disable", "--now", &service.unit()]).await?;
        }
    }
    Ok(())
}

pub(super) async fn systemctl(args: &[&str]) -> Result<String, Failure> {
    let mut command = Command::new("systemctl");
    command.args(args).env_remove(TOKEN_VARIABLE).stdin(Stdio::null());
    let output = command.output().await.context("cannot run systemctl")?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        let message = format!("`systemctl {}` failed: {}", args.join(" "), reason.trim());
        return Err(Failure::new(Code::Other, message)
            .hint("install the package and run this command as root, or use --start foreground"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Enables and starts a unit. A running one is restarted only if `is_reconfigured`.
pub(super) async fn start_unit(unit: &str, is_reconfigured: bool) -> Result<(), Failure> {
    systemctl(&["enable", unit]).await?;
    let verb = if is_reconfigured { "restart" } else { "start" };
    systemctl(&[verb, unit]).await.map(drop).map_err(|failure| {
        failure.hint(format!(
            "`journalctl -u {}` has the cause, such as a full disk; correct it, and run this command again",
            quoted(unit)
        ))
    })
}

/// The servers that this command has started.
#[derive(Default)]
pub(super) struct Running {
    units: Vec<String>,
    children: Vec<(Service, Child)>,
}

impl Running {
    /// A running unit is restarted only if `is_reconfigured`.
    pub(super) async fn start(
        &mut self,
        service: Service,
        start: Start,
        machine: &Machine,
        is_reconfigured: bool,
    ) -> Result<(), Failure> {
        match start {
            Start::Systemd => {
                let unit = service.unit();
                start_unit(&unit, is_reconfigured).await?;
                self.units.push(unit);
            }
            Start::Foreground => {
                let mut command =
                    Command::new(std::env::current_exe().context("cannot find this program")?);
                command
                    .args(service.arguments(machine))
                    .env(PARENT_VARIABLE, std::process::id().to_string())
                    .env_remove(TOKEN_VARIABLE)
                    .stdin(Stdio::null())
                    // The console prints its URL, which must not end up in this command's JSON.
                    .stdout(std::io::stderr())
                    // A Ctrl-C at the terminal is for this process, which stops the servers in order.
                    .process_group(0);
                if let Some(owner) = &machine.owner {
                    command.uid(owner.uid).gid(owner.gid);
                }
                let child = command
                    .spawn()
                    .with_context(|| format!("cannot start the {} server", service.name()))?;
                self.children.push((service, child));
            }
            Start::None => {}
        }
        Ok(())
    }

    /// Runs `work`, unless a server exits first.
    pub(super) async fn during<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            result = Box::pin(work) => result,
            failure = self.failed() => Err(failure),
        }
    }

    /// Resolves when a server has exited.
    async fn failed(&mut self) -> Failure {
        loop {
            tokio::time::sleep(POLL).await;
            for (service, child) in &mut self.children {
                if let Ok(Some(status)) = child.try_wait() {
                    return Failure::new(
                        Code::Other,
                        format!("`tidewater {} run` ended with {status}", service.name()),
                    )
                    .hint("correct the cause in its log above, then run this command again");
                }
            }
            for unit in &self.units {
                if systemctl(&["is-active", unit]).await.is_err() {
                    return Failure::new(Code::Other, format!("{unit} has stopped")).hint(format!(
                        "correct the cause in `journalctl -u {unit}`, then run this command again"
                    ));
                }
            }
        }
    }

    /// Stops the children. The chunkserver goes first, because it hands its primaries over through the meta nodes.
    async fn stop(self) {
        for (_, mut child) in self.children.into_iter().rev() {
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                kill_process(pid, Signal::TERM).ok();
                tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.ok();
            }
        }
    }
}
