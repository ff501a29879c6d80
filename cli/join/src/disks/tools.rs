//! Runs the programs of util-linux, xfsprogs and systemd.

use std::{
    env,
    ffi::OsStr,
    io,
    process::{Command, Stdio},
};

use tidewater_base::failure::{Code, Failure};

use crate::TOKEN_VARIABLE;

/// Returns the program's standard output.
pub(crate) fn run(program: &str, args: &[&dyn AsRef<OsStr>]) -> Result<String, Failure> {
    // After `su`, root may have a user's PATH.
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    path.push(":/usr/sbin:/sbin");
    let mut command = Command::new(program);
    command.args(args).env("PATH", path).env_remove(TOKEN_VARIABLE).stdin(Stdio::null());
    let output = command.output().map_err(|error| {
        let failure = Failure::new(Code::Other, format!("cannot run {program}: {error}"));
        if error.kind() == io::ErrorKind::NotFound {
            failure.hint("install the packages util-linux and xfsprogs")
        } else {
            failure
        }
    })?;
    if !output.status.success() {
        let words: Vec<_> = args.iter().map(|arg| arg.as_ref().to_string_lossy()).collect();
        let reason = String::from_utf8_lossy(&output.stderr);
        let message = format!("`{program} {}` failed: {}", words.join(" "), reason.trim());
        return Err(Failure::new(Code::Other, message)
            .hint("correct the cause, then run this command again"));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
