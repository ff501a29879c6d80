//! This host's name in the cluster, which does not follow later changes of the kernel's host name.
//!
//! `tidewater setup` and `join` record the name in the configuration directory, together with a hash of the machine
//! id. Another machine that has a copy of the directory therefore keeps its own name.

use std::{
    env, fs,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use crate::checksum;

/// The environment variable that names the configuration directory.
pub const CONFIG_VARIABLE: &str = "TIDEWATER_CONFIG_DIR";
/// The default configuration directory of root.
pub const SYSTEM_CONFIG: &str = "/etc/tidewater";
/// The default configuration directory of another user, below the home directory.
pub const USER_CONFIG: &str = ".config/tidewater";
/// The record's name in the configuration directory.
pub const FILE: &str = "host-name";

static CURRENT: OnceLock<String> = OnceLock::new();

/// The name under which this process attaches volumes and reports to the cluster.
pub fn current() -> String {
    CURRENT.get_or_init(|| find(|_| None)).clone()
}

/// Chooses the name for the life of the process. Call it before [`current`].
///
/// `setup` and `join` of release 0.4.0 wrote no record. For a directory without one, `unrecorded` returns the name
/// that they wrote to the servers' configuration files.
pub fn initialise(unrecorded: impl FnOnce(&Path) -> Option<String>) {
    CURRENT.get_or_init(|| find(unrecorded));
}

/// The kernel's host name.
pub fn of_kernel() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// The contents of a [`FILE`] that gives this machine the host name `name`.
pub fn record(name: &str) -> String {
    format!("{name}\n{}\n", machine())
}

/// The name in `directory`: the recorded one, or the kernel's if another machine wrote the record. `None` if there is
/// no record.
pub fn in_directory(directory: &Path) -> Option<String> {
    let text = fs::read_to_string(directory.join(FILE)).ok()?;
    Some(parse(&text, &machine()).map_or_else(of_kernel, str::to_owned))
}

fn find(unrecorded: impl FnOnce(&Path) -> Option<String>) -> String {
    let chosen = env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty()).map(PathBuf::from);
    let of_user = env::home_dir().filter(|_| chosen.is_none()).map(|home| home.join(USER_CONFIG));
    let directory = chosen.unwrap_or_else(|| SYSTEM_CONFIG.into());
    // Machines may share a home directory, so only a record counts there.
    in_directory(&directory)
        .or_else(|| unrecorded(&directory))
        .or_else(|| in_directory(&of_user?))
        .unwrap_or_else(of_kernel)
}

/// machine-id(5) must not be disclosed.
fn machine() -> String {
    format!("{:016x}", checksum::sum(&fs::read("/etc/machine-id").unwrap_or_default()))
}

fn parse<'a>(text: &'a str, machine: &str) -> Option<&'a str> {
    let mut lines = text.lines().map(str::trim);
    let name = lines.next().filter(|name| !name.is_empty())?;
    (lines.next()? == machine).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_names_only_the_machine_that_wrote_it() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(in_directory(directory.path()), None);
        for (text, expected) in [
            (record("joined-as"), "joined-as".to_owned()),
            ("joined-as\n0123456789abcdef\n".to_owned(), of_kernel()),
            ("joined-as\n".to_owned(), of_kernel()),
            (record(""), of_kernel()),
        ] {
            fs::write(directory.path().join(FILE), &text).unwrap();
            assert_eq!(in_directory(directory.path()), Some(expected), "{text:?}");
        }
    }
}
