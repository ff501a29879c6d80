//! Starts a joined machine's servers, as systemd units or as children of this process.

use std::{path::Path, process::Stdio, time::Duration};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};
use tidewater_base::{
    failure::{Code, Failure},
    process::PARENT_VARIABLE,
};
use tokio::process::{Child, Command};

use super::{TOKEN_VARIABLE, machine::Machine, settings::quoted, token::Token};

/// Exists while systemd manages the machine; see `sd_booted(3)`.
const SYSTEMD_RUNS: &str = "/run/systemd/system";
const POLL: Duration = Duration::from_millis(500);
/// The same as the units' `TimeoutStopSec`.
const STOP_TIMEOUT: Duration = Duration::from_mins(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    Meta,
    Chunkserver,
}

impl Service {
    /// The servers that `token` asks for, in the order in which they start.
    pub(super) fn of(token: &Token) -> impl Iterator<Item = Self> + use<> {
        let wanted = [(Self::Meta, token.runs_meta), (Self::Chunkserver, token.runs_chunkserver)];
        wanted.into_iter().filter_map(|(service, runs)| runs.then_some(service))
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Meta => "meta",
            Self::Chunkserver => "chunkserver",
        }
    }

    fn unit(self) -> String {
        format!("tidewater-{}.service", self.name())
    }

    /// The command that runs the server without systemd.
    pub(super) fn command_line(self, machine: &Machine) -> String {
        let user =
            machine.owner.as_ref().map(|owner| format!("runuser -u {} -- ", quoted(&owner.name)));
        let file = quoted(&machine.config_file(self).to_string_lossy());
        format!("{}tidewater {} run --config {file}", user.unwrap_or_default(), self.name())
    }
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
    pub(super) async fn choose(
        wanted: Option<Self>,
        machine: &Machine,
        token: &Token,
    ) -> Result<Self, Failure> {
        match wanted {
            Some(start @ (Self::Foreground | Self::None)) => Ok(start),
            Some(Self::Systemd) => check_units(machine, token).await.map(|()| Self::Systemd),
            None if Path::new(SYSTEMD_RUNS).exists()
                && check_units(machine, token).await.is_ok() =>
            {
                Ok(Self::Systemd)
            }
            None => Ok(Self::Foreground),
        }
    }
}

async fn check_units(machine: &Machine, token: &Token) -> Result<(), Failure> {
    for service in Service::of(token) {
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

async fn systemctl(args: &[&str]) -> Result<String, Failure> {
    let mut command = Command::new("systemctl");
    command.args(args).env_remove(TOKEN_VARIABLE).stdin(Stdio::null());
    let output = command.output().await.context("cannot run systemctl")?;
    if !output.status.success() {
        let reason = String::from_utf8_lossy(&output.stderr);
        let message = format!("`systemctl {}` failed: {}", args.join(" "), reason.trim());
        return Err(Failure::new(Code::Other, message).hint(
            "install the Debian package and run this command as root, or use --start foreground",
        ));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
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
                systemctl(&["enable", &unit]).await?;
                systemctl(&[if is_reconfigured { "restart" } else { "start" }, &unit]).await?;
                self.units.push(unit);
            }
            Start::Foreground => {
                let mut command =
                    Command::new(std::env::current_exe().context("cannot find this program")?);
                command
                    .args([service.name(), "run", "--config"])
                    .arg(machine.config_file(service))
                    .env(PARENT_VARIABLE, std::process::id().to_string())
                    .env_remove(TOKEN_VARIABLE)
                    .stdin(Stdio::null())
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

    pub(super) fn has_children(&self) -> bool {
        !self.children.is_empty()
    }

    /// Resolves when a server has exited.
    pub(super) async fn failed(&mut self) -> Failure {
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
    pub(super) async fn stop(self) {
        for (_, mut child) in self.children.into_iter().rev() {
            if let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
                kill_process(pid, Signal::TERM).ok();
                tokio::time::timeout(STOP_TIMEOUT, child.wait()).await.ok();
            }
        }
    }
}
