//! The names of the files in the working directory of `tidewater up`.
//!
//! A server's files are named as the CLI names the server: `s2.toml`, `s2.log` and `s2`. Earlier releases named them
//! `chunkserver-2` and `meta-1`. Those files keep their names, so that scripts and a downgrade still find them.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use tidewater_base::{
    config::{self, ChunkserverFile},
    failure::Failure,
};

use super::layout::{failed, write};
use crate::Daemon;

fn has_released_name(daemon: Daemon) -> bool {
    Path::new(&format!("{daemon}.toml")).exists()
}

pub(super) fn name(daemon: Daemon) -> String {
    if has_released_name(daemon) { daemon.to_string() } else { daemon.name() }
}

pub(super) fn config_path(daemon: Daemon) -> PathBuf {
    format!("{}.toml", name(daemon)).into()
}

/// The index in a name such as `s2`, if `prefix` is `s`.
fn index_in(name: &str, prefix: &str) -> Option<usize> {
    let digits = name.strip_prefix(prefix)?;
    let number = digits.parse::<u32>().ok().filter(|number| number.to_string() == digits)?;
    usize::try_from(number).ok()?.checked_sub(1)
}

/// The indexes of the chunkservers that have a configuration file.
pub(super) fn chunkserver_indexes() -> io::Result<BTreeSet<usize>> {
    let mut indexes = BTreeSet::new();
    for entry in fs::read_dir(".")? {
        let file = entry?.file_name();
        let Some(name) = file.to_str().and_then(|file| file.strip_suffix(".toml")) else {
            continue;
        };
        indexes.extend(index_in(name, "s").or_else(|| index_in(name, "chunkserver-")));
    }
    Ok(indexes)
}

/// The daemon that is named after the server id, if the files of `daemon` can and should take that name.
pub(super) fn corrected(daemon: Daemon, server: u64) -> Option<Daemon> {
    let wanted = Daemon::Chunkserver(usize::try_from(server).ok()?.checked_sub(1)?);
    let is_taken = config_path(wanted).exists() || Path::new(&wanted.name()).exists();
    (!is_taken && !has_released_name(daemon)).then_some(wanted)
}

/// Renames the files of a stopped chunkserver. The configuration file goes first, and records what is left to do.
pub(super) fn rename(from: Daemon, to: Daemon) -> Result<(), Failure> {
    move_if_present(&config_path(from), &config_path(to))?;
    finish_rename(to)
}

/// Moves the log and the data directory if they still have an earlier name, as after a crash in [`rename`].
pub(super) fn finish_rename(daemon: Daemon) -> Result<(), Failure> {
    if has_released_name(daemon) {
        return Ok(());
    }
    let mut file = config::read::<ChunkserverFile>(&config_path(daemon))?;
    let new = PathBuf::from(name(daemon));
    let is_earlier_name = |path: &PathBuf| {
        let index = path.to_str().and_then(|name| index_in(name, "s"));
        // Excludes the server's own name, and a directory that an edit has given to two servers.
        index.is_some_and(|index| !config_path(Daemon::Chunkserver(index)).exists())
    };
    let Some(old) = file.data_dir.take().filter(is_earlier_name) else { return Ok(()) };
    move_if_present(&old.with_extension("log"), &new.with_extension("log"))?;
    move_if_present(&old, &new)?;
    file.data_dir = Some(new);
    write(daemon, &file)
}

fn move_if_present(from: &Path, to: &Path) -> Result<(), Failure> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(failed(from, &error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_generated_by_the_up_command_have_an_index() {
        assert_eq!([index_in("s1", "s"), index_in("s40", "s")], [Some(0), Some(39)]);
        for other in ["s", "s0", "s02", "s+2", "s2-old", "spare", "m1", "s99999999999"] {
            assert_eq!(index_in(other, "s"), None, "{other}");
        }
    }
}
