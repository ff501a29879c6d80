//! `tidewater man`: generates the manual pages from the command tree.

use std::{fs, path::Path};

use crate::failure::{Code, Failure};

/// Writes one page per command into `directory`, which is created if missing.
pub(crate) fn write(command: clap::Command, directory: &Path) -> Result<(), Failure> {
    let written =
        fs::create_dir_all(directory).and_then(|()| clap_mangen::generate_to(command, directory));
    written.map_err(|error| {
        Failure::new(Code::Other, format!("cannot write to {}: {error}", directory.display()))
    })
}
