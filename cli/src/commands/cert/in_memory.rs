//! Issues a TLS directory into memory, for a join token.

use std::{fs, os::unix::fs::PermissionsExt as _};

use anyhow::Context as _;
use tidewater_ca::Draft;
use tidewater_client::Cluster;
use tidewater_join::{Files, Invite, issue_into};
use tidewater_proto::tls::{Credentials, Identity, Mode};

use super::{Authority, CaArg, RoleName, identity};
use crate::{
    failure::{Code, Failure},
    units::Span,
};

/// The certificate that a join token delivers.
#[derive(Debug, clap::Args)]
pub(crate) struct Subject {
    /// Name of the server, person or program (default: each host names itself)
    name: Option<String>,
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
    /// iSCSI target that a program may serve, given a grant on its volume; a trailing * matches any suffix (repeatable)
    #[arg(long = "iscsi-target", value_name = "TARGET")]
    iscsi_targets: Vec<String>,
    /// Host name or IP address that NBD clients connect to (repeatable)
    #[arg(long = "host", value_name = "HOST")]
    hosts: Vec<String>,
    /// Lifetime of the certificate, at most that of the CA (default 365d, or for a host that of the meta leader's)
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
    /// The subject's part of a host token. Returns `None` if the token has to deliver a sealed certificate instead.
    pub(crate) fn invite(&self) -> Result<Option<Invite>, Failure> {
        if self.ca.ca.is_some() || !matches!(self.role, RoleName::Server) || !self.hosts.is_empty()
        {
            return Ok(None);
        }
        let lifetime = self.valid_for.map(|span| span.0);
        // Reports invalid options now, and not on the joining host.
        Draft::new(self.identity_as(self.name.as_deref().unwrap_or("host"))?, &[], lifetime)?;
        Ok(Some(Invite {
            name: self.name.clone().unwrap_or_default(),
            lifetime,
            ..Invite::default()
        }))
    }

    pub(crate) fn identity(&self) -> Result<Identity, Failure> {
        let unnamed =
            || Failure::new(Code::Usage, "a token with --ca, --role or --host needs a NAME");
        self.identity_as(self.name.as_deref().ok_or_else(unnamed)?)
    }

    fn identity_as(&self, name: &str) -> Result<Identity, Failure> {
        identity(
            name.to_owned(),
            self.role,
            self.volumes.clone(),
            self.read_only_volumes.clone(),
            Vec::new(),
            &self.iscsi_targets,
        )
    }

    pub(crate) async fn issue(&self, cluster: &Cluster) -> Result<Issued, Failure> {
        let lifetime = self.valid_for.map(|span| span.0);
        let draft = Draft::new(self.identity()?, &self.hosts, lifetime)?;
        let authority = self.ca.ca.as_deref().map(Authority::open).transpose()?;
        // The key passes through a private directory, if possible on the CA's own disk.
        let parent = self.ca.ca.clone().unwrap_or_else(std::env::temp_dir);
        let out = tempfile::Builder::new()
            .permissions(fs::Permissions::from_mode(0o700))
            .tempdir_in(&parent);
        let out = out.with_context(|| format!("cannot write to {}", parent.display()))?;
        let certificate = match authority {
            Some(authority) => {
                authority.lifetime(lifetime)?;
                authority.issue_draft(draft, out.path())?
            }
            None => issue_into(cluster, draft, out.path()).await?,
        };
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
