//! Issues a TLS directory into memory, for a join token.

use std::fs;

use anyhow::Context as _;
use tidewater_join::Files;
use tidewater_proto::tls::{Credentials, Identity, Mode};

use super::{Authority, CaArg, RoleName, identity};
use crate::{failure::Failure, units::Span};

/// The certificate that a join token delivers.
#[derive(Debug, clap::Args)]
pub(crate) struct Subject {
    /// Name of the server, person or program
    name: String,
    #[command(flatten)]
    ca: CaArg,
    /// What the holder may do
    #[arg(long, value_enum, default_value = "server")]
    role: RoleName,
    /// Volume granted to a program; a trailing * matches any suffix (repeatable)
    #[arg(long = "volume", value_name = "VOLUME")]
    volumes: Vec<String>,
    /// Volume that a program may only read; a trailing * matches any suffix (repeatable)
    #[arg(long = "read-only-volume", value_name = "VOLUME")]
    read_only_volumes: Vec<String>,
    /// Host name or IP address that NBD clients connect to (repeatable)
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Lifetime of the certificate, at most that of the CA (default 365d)
    #[arg(long)]
    valid_for: Option<Span>,
}

pub(crate) struct Issued {
    pub(crate) serial: String,
    pub(crate) files: Files,
    /// The same files, ready for a connection.
    pub(crate) credentials: Credentials,
}

impl Subject {
    pub(crate) fn identity(&self) -> Result<Identity, Failure> {
        identity(
            self.name.clone(),
            self.role,
            self.volumes.clone(),
            self.read_only_volumes.clone(),
            Vec::new(),
        )
    }

    pub(crate) fn issue(&self) -> Result<Issued, Failure> {
        let authority = Authority::open(&self.ca.ca)?;
        let lifetime = authority.lifetime(self.valid_for.map(|span| span.0))?;
        // The key passes through the CA's directory, which is private, and not through a shared one.
        let out = tempfile::tempdir_in(&self.ca.ca)
            .with_context(|| format!("cannot write to {}", self.ca.ca.display()))?;
        let certificate = authority.issue(&self.identity()?, &self.hosts, lifetime, out.path())?;
        let read = || -> std::io::Result<Files> {
            let mut files = Files::new();
            for entry in fs::read_dir(out.path())? {
                let entry = entry?;
                files.insert(
                    entry.file_name().to_string_lossy().into_owned(),
                    fs::read_to_string(entry.path())?,
                );
            }
            Ok(files)
        };
        let files = read().context("cannot read the new certificate")?;
        let credentials = Credentials::load(out.path(), Mode::Require)?;
        Ok(Issued { serial: certificate.serial, files, credentials })
    }
}
