//! The list of runs that have used a data directory. Meta compares it with the run that registered last, to
//! recognise an older copy of the directory.
//!
//! The list has its own file, because the first release rejects unknown fields in `identity.json`.

use std::{fs, io, path::Path};

use serde::{Deserialize, Serialize};
use tidewater_proto::ids::RunId;
use xxhash_rust::xxh3::xxh3_64;

use crate::store::identity::{DataDirectory, IdentityError, replace_file};

const FILE: &str = "runs.json";
/// Maximum number of chunkserver starts (run ids) that the data directory records.
const RUNS_MAX: usize = 1_024;
/// Runs kept after a registration. Starts that never reach meta displace only later runs, so a restart loop
/// cannot make the directory look stale.
pub(super) const REGISTERED_MAX: usize = RUNS_MAX / 2;

#[derive(Debug, Default, Serialize, Deserialize)]
struct History {
    /// Oldest first.
    runs: Vec<u64>,
    /// The next registration skips the check.
    trusted: bool,
    checksum: u64,
}

impl History {
    fn checksum(&self) -> u64 {
        let bytes = self.runs.iter().flat_map(|run| run.to_le_bytes());
        xxh3_64(&bytes.chain([self.trusted.into()]).collect::<Vec<_>>())
    }

    fn read(dir: &Path) -> Result<Self, IdentityError> {
        let path = dir.join(FILE);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(source) => return Err(IdentityError::Io { path, source }),
        };
        let runs = serde_json::from_slice::<Self>(&bytes).ok();
        Ok(runs.filter(|runs| runs.checksum == runs.checksum()).unwrap_or_else(|| {
            tracing::warn!(path = %path.display(), "corrupt file; cannot check that the directory is current");
            Self { trusted: true, ..Self::default() }
        }))
    }

    fn write(mut self, dir: &Path) -> Result<(), IdentityError> {
        self.checksum = self.checksum();
        replace_file(dir, FILE, &self)
    }
}

/// Durably records `run`, which must precede its registration. Returns the list to register with, which is
/// empty if the directory is trusted.
pub(super) fn record(dir: &Path, run: RunId) -> Result<Vec<u64>, IdentityError> {
    let mut list = History::read(dir)?;
    if !list.runs.contains(&run.0) {
        list.runs.push(run.0);
    }
    if list.runs.len() > RUNS_MAX {
        list.runs.remove(REGISTERED_MAX);
    }
    let presented = if list.trusted { Vec::new() } else { list.runs.clone() };
    list.write(dir)?;
    Ok(presented)
}

/// Ends the trust and drops the oldest runs after a successful registration. Returns the list for later
/// registrations of this run.
pub(super) fn registered(dir: &Path, run: RunId) -> Result<Vec<u64>, IdentityError> {
    let mut runs = History::read(dir)?.runs;
    if !runs.contains(&run.0) {
        runs.push(run.0);
    }
    runs.drain(..runs.len().saturating_sub(REGISTERED_MAX));
    History { runs: runs.clone(), ..History::default() }.write(dir)?;
    Ok(runs)
}

/// Makes a duplicate stale for good. Otherwise it would be accepted, with old data, once its original stops.
pub(super) fn disown(dir: &Path) -> Result<(), IdentityError> {
    History::default().write(dir)
}

/// Lets the next server on `dir` register even if the directory is an older copy. Its replicas may then lack
/// acknowledged writes.
///
/// # Errors
///
/// Fails if the directory is in use or cannot be written.
pub fn accept_stale_directory(dir: &Path) -> Result<(), IdentityError> {
    let Some(_locked) = DataDirectory::inspect(dir)? else { return Ok(()) };
    History { trusted: true, ..History::read(dir)? }.write(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_accumulate_and_a_corrupt_list_skips_one_check() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(record(dir, RunId(7)).unwrap(), [7]);
        assert_eq!(record(dir, RunId(8)).unwrap(), [7, 8]);
        let text = fs::read_to_string(dir.join(FILE)).unwrap();
        fs::write(dir.join(FILE), text.replacen('7', "6", 1)).unwrap();
        assert_eq!(record(dir, RunId(9)).unwrap(), [0; 0]);
        assert_eq!(registered(dir, RunId(9)).unwrap(), [9]);
        assert_eq!(record(dir, RunId(10)).unwrap(), [9, 10]);
        disown(dir).unwrap();
        assert_eq!(record(dir, RunId(11)).unwrap(), [11]);
    }

    #[test]
    fn starts_that_never_register_keep_the_registered_run() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        History { runs: (1..=1_024).collect(), ..History::default() }.write(dir).unwrap();
        let runs = record(dir, RunId(2_000)).unwrap();
        assert_eq!((runs.len(), runs[0]), (RUNS_MAX, 1));
        let runs = registered(dir, RunId(2_000)).unwrap();
        assert_eq!((runs.len(), runs.last()), (REGISTERED_MAX, Some(&2_000)));
    }
}
