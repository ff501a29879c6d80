//! The `[tls]` table of a server's configuration.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use tidewater_proto::tls::{self, Credentials, Mode, Role};

use crate::failure::{Code, Failure};

/// `[tls]`
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, clap::Args)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct TlsFile {
    /// Directory with the TLS certificate, key and CA (default `TIDEWATER_TLS_DIR`, or plaintext)
    #[arg(id = "tls_dir", long = "tls-dir", value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// How to treat plaintext while a cluster changes over to TLS (default require)
    #[arg(id = "tls_mode", long = "tls-mode", value_name = "MODE", value_enum)]
    pub mode: Option<TlsModeName>,
}

/// How a server treats plaintext.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum TlsModeName {
    /// Accept TLS and plaintext; connect in plaintext
    Allow,
    /// Accept TLS and plaintext; connect with TLS
    Prefer,
    /// Accept only TLS; connect with TLS
    Require,
}

impl TlsFile {
    /// Overrides the file's settings with those given in `flags`.
    #[must_use]
    pub fn overridden(self, flags: Self) -> Self {
        Self { dir: flags.dir.or(self.dir), mode: flags.mode.or(self.mode) }
    }

    /// Whether the table has no settings, and can be left out of a file.
    pub fn is_unset(&self) -> bool {
        *self == Self::default()
    }

    /// The configured or inherited TLS directory.
    pub fn directory(&self) -> Option<PathBuf> {
        let inherited = || std::env::var_os(tls::DIR_VARIABLE).filter(|dir| !dir.is_empty());
        self.dir.clone().or_else(|| inherited().map(PathBuf::from))
    }

    /// Makes these the process's credentials.
    ///
    /// # Errors
    ///
    /// `Usage` if the directory is unusable or its certificate has none of the `roles`.
    pub fn install(&self, roles: &[Role]) -> Result<(), Failure> {
        let Some(dir) = self.directory() else {
            return match self.mode {
                Some(_) => {
                    Err(Failure::config("the TLS mode is set, but the TLS directory is not"))
                }
                None => Ok(()),
            };
        };
        let mode = match self.mode {
            Some(TlsModeName::Allow) => Mode::Allow,
            Some(TlsModeName::Prefer) => Mode::Prefer,
            Some(TlsModeName::Require) | None => Mode::Require,
        };
        let credentials = Credentials::load(&dir, mode)?;
        let identity = credentials.identity();
        if !roles.contains(&identity.role) {
            let message = format!("the certificate in {} is for {identity}", dir.display());
            return Err(Failure::new(Code::Usage, message)
                .hint(format!("this command needs the role {}", roles[0].name())));
        }
        tls::install(Some(credentials));
        Ok(())
    }
}

impl From<tls::LoadError> for Failure {
    fn from(error: tls::LoadError) -> Self {
        Self::new(Code::Usage, error.to_string())
            .hint("--tls-dir (or `tls.dir`) needs a directory that this user can read, as written by `tidewater cert issue`; \
                   a host whose certificate has expired needs a token from `tidewater join-token create NAME --rejoin`")
    }
}
