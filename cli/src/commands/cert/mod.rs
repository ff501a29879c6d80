//! `tidewater cert`: a certificate authority in a directory. These commands do not contact the cluster.

mod authority;

use std::path::PathBuf;

use clap::{Subcommand, ValueEnum};
use serde::Serialize;
use tidewater_proto::tls::{Identity, Role};

use self::authority::Authority;
use crate::{
    failure::{Code, Failure},
    output::{Item, Output, Sizes},
    units::Span,
};

/// Limits that keep a certificate well below the 64 KiB of a TLS handshake message.
const NAME_BYTES_MAX: usize = 255;
const NAMES_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a certificate authority
    Init {
        #[command(flatten)]
        ca: CaArg,
        /// Lifetime of the CA certificate
        #[arg(long, default_value = "3650d")]
        valid_for: Span,
    },
    /// Issue or renew a certificate, and write a directory for --tls-dir
    Issue {
        /// Name of the person, server or program
        name: String,
        #[command(flatten)]
        ca: CaArg,
        /// What the holder may do
        #[arg(long, value_enum)]
        role: RoleName,
        /// Volume granted to a program; a trailing * matches any suffix (repeatable)
        #[arg(long = "volume", value_name = "VOLUME")]
        volumes: Vec<String>,
        /// Host name or IP address that NBD clients or browsers connect to (repeatable)
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Lifetime of the certificate, limited by that of the CA
        #[arg(long, default_value = "365d")]
        valid_for: Span,
        /// Directory to write; an earlier certificate of the same name and role is replaced
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Add certificates to the CA's revocation list, which must then be copied to the servers
    Revoke {
        /// Revoke every certificate issued to this name
        #[arg(required_unless_present = "serial", conflicts_with = "serial")]
        name: Option<String>,
        #[command(flatten)]
        ca: CaArg,
        /// Revoke only the certificate with this serial number
        #[arg(long)]
        serial: Option<String>,
    },
    /// List the certificates that a CA has issued
    List {
        #[command(flatten)]
        ca: CaArg,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct CaArg {
    /// Directory of the certificate authority
    #[arg(long, value_name = "DIR")]
    ca: PathBuf,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(crate) enum RoleName {
    /// Manage the cluster and use any volume
    Admin,
    /// Read cluster state, but no volume data
    Viewer,
    /// Run a meta node, a chunkserver or a gateway for any volume
    Server,
    /// Use the volumes given with --volume
    Program,
}

/// A certificate, as printed.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Certificate {
    name: String,
    role: &'static str,
    volumes: Vec<String>,
    serial: String,
    expires: String,
    state: &'static str,
}

pub(crate) fn run(output: Output, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Init { ca, valid_for } => output.one(&Authority::create(&ca.ca, valid_for.0)?),
        Verb::Issue { name, ca, role, volumes, hosts, valid_for, out } => {
            let identity = identity(name, role, volumes)?;
            output.one(&Authority::open(&ca.ca)?.issue(&identity, &hosts, valid_for.0, &out)?)
        }
        Verb::Revoke { name, ca, serial } => {
            let revoked = Authority::open(&ca.ca)?.revoke(|certificate| {
                name.as_ref() == Some(&certificate.name)
                    || serial.as_ref().is_some_and(|s| s.eq_ignore_ascii_case(&certificate.serial))
            })?;
            if !output.format.is_json() {
                let list = ca.ca.join(tidewater_proto::tls::CRL_FILE);
                eprintln!("to take effect, copy {} to every TLS directory", list.display());
            }
            output.list(&revoked)
        }
        Verb::List { ca } => output.list(&Authority::open(&ca.ca)?.list()?),
    }
}

fn identity(name: String, role: RoleName, volumes: Vec<String>) -> Result<Identity, Failure> {
    let usage = |message: String| Err(Failure::new(Code::Usage, message));
    for text in volumes.iter().chain([&name]) {
        if !(1..=NAME_BYTES_MAX).contains(&text.len()) || text.chars().any(char::is_control) {
            return usage(format!(
                "invalid name {text:?}: use 1 to {NAME_BYTES_MAX} bytes without control characters"
            ));
        }
    }
    let role = match role {
        RoleName::Admin => Role::Admin,
        RoleName::Viewer => Role::Viewer,
        RoleName::Server => Role::Server,
        RoleName::Program => Role::Program,
    };
    if role != Role::Program && !volumes.is_empty() {
        return usage("--volume applies only to --role program".to_owned());
    }
    let identity = Identity::new(name, role, volumes);
    if identity.uris().iter().map(String::len).sum::<usize>() > NAMES_BYTES_MAX {
        return usage("too many volumes for one certificate; grant a prefix with *".to_owned());
    }
    Ok(identity)
}

impl Item for Certificate {
    const KIND: &'static str = "Certificate";
    const COLUMNS: &'static [&'static str] =
        &["NAME", "ROLE", "VOLUMES", "SERIAL", "EXPIRES", "STATE"];

    fn name(&self) -> String {
        self.serial.clone()
    }

    fn cells(&self, _: Sizes) -> Vec<String> {
        let Self { name, role, volumes, serial, expires, state } = self.clone();
        vec![name, role.to_owned(), volumes.join(","), serial, expires, state.to_owned()]
    }
}
