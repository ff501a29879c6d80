//! Starts a mount's server outside the caller's login session, or on request outside its service.
//!
//! At shutdown, systemd stops a session without regard to the network or this host's Tidewater servers, so a mount's
//! server could not write back its file system. A scope of its own orders it like any network mount.

use std::{
    fs,
    io::{self, Write as _},
    path::{self, Path},
    process::Command,
};

/// The packaged servers start before this target, and so stop after the units that follow it.
const SERVERS_READY: &str = "remote-fs-pre.target";

/// Where systemd runs the server of a raw device.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct ScopeFlags {
    /// Under systemd, keep the device when the service that runs this command stops
    #[arg(long, conflicts_with = "foreground")]
    own_scope: bool,
    /// At shutdown, keep the device until this systemd unit has stopped; may be repeated
    #[arg(long, value_name = "UNIT", requires = "own_scope", value_parser = unit_name)]
    stop_after: Vec<String>,
}

fn unit_name(text: &str) -> Result<String, &'static str> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || r":-_.\@".contains(c);
    let has_type =
        text.rsplit_once('.').is_some_and(|(name, kind)| !name.is_empty() && !kind.is_empty());
    if has_type && text.chars().all(is_allowed) {
        return Ok(text.to_owned());
    }
    Err("expected a unit's full name, such as guests.service")
}

/// A command that runs `program` as the server of `directory`, or of a raw device.
pub(super) fn command(program: &Path, directory: Option<&Path>, flags: &ScopeFlags) -> Command {
    let needs_scope = rustix::process::geteuid().is_root()
        && Path::new("/run/systemd/system").exists()
        && (flags.own_scope
            || is_in_session(&fs::read_to_string("/proc/self/cgroup").unwrap_or_default()));
    if !needs_scope {
        return Command::new(program);
    }
    // Units stop in the reverse of their starting order.
    let mut users = flags.stop_after.clone();
    users.extend(directory.and_then(network_mount_unit));
    let users = users.join(" ").replace('\\', r"\\");
    let in_scope = |option: Option<&str>, program: &Path| {
        let mut command = Command::new("systemd-run");
        command.args(["--scope", "--quiet", "--collect", "--description=Tidewater mount server"]);
        command.arg(format!("--property=After=network-online.target {SERVERS_READY}"));
        command.arg(format!("--property=Before=remote-fs.target {users}"));
        command.args(option).arg("--").arg(program);
        command
    };
    // Before version 254, systemd lacks this option, and never expands `$` in the arguments of a scope.
    for option in [Some("--expand-environment=no"), None] {
        if in_scope(option, Path::new("true")).output().is_ok_and(|ran| ran.status.success()) {
            return in_scope(option, program);
        }
    }
    drop(writeln!(
        io::stderr(),
        "warning: systemd-run failed; release the volume before a shutdown"
    ));
    Command::new(program)
}

/// A system service or a mount unit has its own order, and expects the server to stay in its cgroup.
fn is_in_session(cgroups: &str) -> bool {
    cgroups
        .lines()
        .any(|line| line.contains("/user.slice/") || line.rsplit('.').next() == Some("scope"))
}

/// The unit of `directory`, if fstab marks it `_netdev`. A local mount precedes the servers, so ordering it after the
/// scope would form a cycle.
fn network_mount_unit(directory: &Path) -> Option<String> {
    let mut show = Command::new("systemctl");
    show.args(["show", "--property=Id,After"]).arg(path::absolute(directory).ok()?);
    let shown = String::from_utf8(show.output().ok()?.stdout).ok()?;
    let id = shown.lines().find_map(|line| line.strip_prefix("Id="))?;
    shown.contains(SERVERS_READY).then(|| id.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_system_units_keep_their_servers() {
        for (cgroups, is_session) in [
            ("0::/user.slice/user-1000.slice/session-3.scope\n", true),
            ("0::/user.slice/user-0.slice/user@0.service/app.slice/tmux.service\n", true),
            ("2:cpu:/\n1:name=systemd:/system.slice/run-r1.scope\n", true),
            ("0::/system.slice/srv-db.mount\n", false),
            ("0::/system.slice/telescope.service\n", false),
        ] {
            assert_eq!(is_in_session(cgroups), is_session, "{cgroups}");
        }
    }
}
