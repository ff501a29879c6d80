//! Keeps the host's udev from probing Tidewater's devices, and so from activating the volume groups of guests.

use std::{
    fs::{self, File},
    io,
    path::Path,
    thread,
    time::Duration,
};

use tidewater_proto::atomic_file::{self, Options};

const RULES: &str = include_str!("../../../packaging/udev/59-tidewater.rules");
const FILE_NAME: &str = "59-tidewater.rules";
/// Exists if the host has udev.
const STATE_DIRECTORY: &str = "/run/udev";
const RUNTIME_DIRECTORY: &str = "/run/udev/rules.d";
/// udev reads the file from the first of these directories that has it.
const DIRECTORIES: [&str; 3] =
    [RUNTIME_DIRECTORY, "/usr/local/lib/udev/rules.d", "/usr/lib/udev/rules.d"];
/// udev looks for changed rules before an event, at most once in this period. A container cannot ask it to reload.
const RELOAD_PERIOD: Duration = Duration::from_secs(3);

/// Installs the rules until the next boot, unless the host has them, and returns once they apply to new devices.
pub(crate) fn install_rules() -> io::Result<()> {
    if !Path::new(STATE_DIRECTORY).exists() {
        return Ok(());
    }
    fs::create_dir_all(RUNTIME_DIRECTORY)?;
    // A concurrent caller must wait for the reload too.
    let lock = File::open(RUNTIME_DIRECTORY)?;
    lock.lock()?;
    let read = |directory| fs::read_to_string(Path::new(directory).join(FILE_NAME)).ok();
    if DIRECTORIES.into_iter().find_map(read).as_deref() == Some(RULES) {
        return Ok(());
    }
    // udev must not load a partial file. It ignores the temporary file, whose name does not end in `.rules`.
    let path = Path::new(RUNTIME_DIRECTORY).join(FILE_NAME);
    atomic_file::replace(&path, RULES, Options { sync: false, ..Options::default() })?;
    thread::sleep(RELOAD_PERIOD);
    Ok(())
}
