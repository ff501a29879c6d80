//! `tidewater cert`: a certificate authority in a directory, or without `--ca` the cluster's issuer.

mod holders;
pub(crate) mod in_memory;
pub(crate) mod online;
mod publish;
mod revoke;

use std::{path::PathBuf, time::Duration};

use clap::{Subcommand, ValueEnum};
use tidewater_ca::{Authority, Certificate, Draft, Selection, parse_serial};
use tidewater_proto::tls::{Identity, Role};

use self::publish::Publisher;
use crate::{
    commands::repeat::Changed,
    failure::{Code, Failure},
    output::{Output, item},
    units::Span,
};

/// Limits that keep a certificate well below the 64 KiB of a TLS handshake message.
const NAME_BYTES_MAX: usize = 255;
const NAMES_BYTES_MAX: usize = 16 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a certificate authority
    Init {
        /// Directory of the certificate authority
        #[arg(long, value_name = "DIR")]
        ca: PathBuf,
        /// Lifetime of the CA certificate
        #[arg(long, default_value = "3650d")]
        valid_for: Span,
        /// Succeed without a change if the directory already holds a usable certificate authority
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Let the cluster issue and renew certificates, with an intermediate CA whose key its meta nodes hold
    Delegate(online::DelegateArgs),
    /// Renew the certificates of a TLS directory now, with the same keys; with --ca, also expired ones
    Renew {
        /// TLS directory (default: that of --tls-dir)
        #[arg(value_name = "DIR")]
        directory: Option<PathBuf>,
        #[command(flatten)]
        ca: CaArg,
    },
    /// Issue a certificate with a new key, and write a directory for --tls-dir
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
        /// Volume that a program may only read, such as the template of its clones; a trailing * matches any suffix (repeatable)
        #[arg(long = "read-only-volume", value_name = "VOLUME")]
        read_only_volumes: Vec<String>,
        /// Other program for which a program may act, as a Kubernetes node does; a trailing * matches any suffix (repeatable)
        #[arg(long = "program", value_name = "PROGRAM")]
        programs: Vec<String>,
        /// iSCSI target that a program may serve, given a grant on its volume; a trailing * matches any suffix (repeatable)
        #[arg(long = "iscsi-target", value_name = "TARGET")]
        iscsi_targets: Vec<String>,
        /// Let a program read the cluster's settings, which a backup service stores in its repository
        #[arg(long)]
        read_settings: bool,
        /// Host name or IP address that NBD clients or browsers connect to (repeatable)
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Lifetime of the certificate, limited by that of the CA (default 365d)
        #[arg(long)]
        valid_for: Option<Span>,
        /// Let the certificate expire instead of renewing itself
        #[arg(long)]
        no_renew: bool,
        /// Directory to write; an earlier certificate of the same name and role is replaced
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
    },
    /// Revoke certificates with all their renewals, and publish the revocation; asks first if they are in use
    Revoke {
        /// Revoke every certificate issued to this name
        #[arg(required_unless_present_any = ["serial", "cert"], conflicts_with_all = ["serial", "cert"])]
        name: Option<String>,
        #[command(flatten)]
        ca: CaArg,
        /// Revoke only the certificate with this hexadecimal serial number, whichever tool issued it
        #[arg(long, conflicts_with = "cert")]
        serial: Option<String>,
        /// Revoke only the certificate in this file, whichever tool issued it
        #[arg(long, value_name = "FILE")]
        cert: Option<PathBuf>,
        /// Do not contact the cluster
        #[arg(long, requires = "ca")]
        no_publish: bool,
    },
    /// Send revocation lists to the cluster, which distributes them to every process
    Publish {
        /// Files with revocation lists, and with the certificates of any intermediate CAs that signed them
        #[arg(value_name = "FILE", required_unless_present = "ca", conflicts_with = "ca")]
        files: Vec<PathBuf>,
        /// Publish the lists of the certificate authority in this directory
        #[arg(long, value_name = "DIR")]
        ca: Option<PathBuf>,
    },
    /// List the certificates that a CA has issued, and the hosts that use them
    List {
        #[command(flatten)]
        ca: CaArg,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct CaArg {
    /// Directory of the certificate authority (default: use the cluster's issuer)
    #[arg(long, value_name = "DIR")]
    ca: Option<PathBuf>,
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

pub(crate) fn run(
    output: Output,
    verb: Verb,
    endpoints: &[String],
    timeout: Duration,
    yes: bool,
) -> Result<(), Failure> {
    let publisher = Publisher { endpoints, timeout };
    match verb {
        Verb::Init { ca, valid_for, if_not_exists } => match Authority::create(&ca, valid_for.0) {
            Err(failure) if if_not_exists && failure.code == Code::Conflict => {
                output.one(&Changed::no(Authority::open(&ca)?.certificate()?))
            }
            created => output.one(&Changed::yes(created?)),
        },
        Verb::Delegate(args) => output.one(&online::delegate(&publisher, &args)?),
        Verb::Renew { directory, ca } => {
            output.list(&online::renew(&publisher, directory, ca.ca.as_deref())?)
        }
        Verb::Issue {
            name,
            ca,
            role,
            volumes,
            read_only_volumes,
            programs,
            iscsi_targets,
            read_settings,
            hosts,
            valid_for,
            no_renew,
            out,
        } => {
            let identity =
                identity(name, role, volumes, read_only_volumes, programs, &iscsi_targets)?;
            if read_settings && identity.role != Role::Program {
                let message = "--read-settings applies only to --role program";
                return Err(Failure::new(Code::Usage, message));
            }
            let identity = identity.with_settings(read_settings);
            let lifetime = valid_for.map(|span| span.0);
            let mut draft = Draft::new(identity, &hosts, lifetime)?;
            draft.terms.is_final = no_renew;
            let Some(ca) = ca.ca else {
                return output.one(&online::issue(&publisher, draft, &out)?);
            };
            let authority = Authority::open(&ca)?;
            authority.lifetime(lifetime)?;
            output.one(&authority.issue_draft(draft, &out)?)
        }
        Verb::Revoke { name, ca, serial, cert, no_publish } => {
            let selection = match (serial, cert) {
                (Some(serial), _) => Selection::Serial(parse_serial(&serial)?),
                (None, Some(path)) => Selection::File(path),
                (None, None) => Selection::Name(name.unwrap_or_default()),
            };
            if !no_publish {
                holders::confirm_revocation(&publisher, &selection, ca.ca.as_deref(), yes)?;
            }
            match ca.ca {
                Some(ca) => revoke::with_authority(output, &publisher, &ca, &selection, no_publish),
                None => revoke::print(output, online::revoke(&publisher, &selection)?, true),
            }
        }
        Verb::Publish { ca: Some(ca), .. } => output.one(&publisher.authority(&ca)?),
        Verb::Publish { files, ca: None } => output.one(&publisher.files(&files)?),
        Verb::List { ca } => {
            let certificates = match ca.ca {
                Some(ca) => Authority::open(&ca)?.list()?,
                None => online::list(&publisher)?,
            };
            output.list(&holders::with_hosts(&publisher, certificates)?)
        }
    }
}

fn identity(
    name: String,
    role: RoleName,
    volumes: Vec<String>,
    read_only_volumes: Vec<String>,
    programs: Vec<String>,
    iscsi_targets: &[String],
) -> Result<Identity, Failure> {
    let usage = |message: String| Err(Failure::new(Code::Usage, message));
    let grants = || volumes.iter().chain(&read_only_volumes).chain(&programs).chain(iscsi_targets);
    for text in grants().chain([&name]) {
        if !(1..=NAME_BYTES_MAX).contains(&text.len()) || text.chars().any(char::is_control) {
            return usage(format!(
                "invalid name {text:?}: use 1 to {NAME_BYTES_MAX} bytes without control characters"
            ));
        }
    }
    if let Some(grant) = grants().find(|v| v.strip_suffix('*').unwrap_or(v).contains('*')) {
        return usage(format!("invalid grant {grant:?}: * matches only at the end"));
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
    if role != Role::Program && !read_only_volumes.is_empty() {
        return usage("--read-only-volume applies only to --role program".to_owned());
    }
    if role != Role::Program && !programs.is_empty() {
        return usage("--program applies only to --role program".to_owned());
    }
    if role != Role::Program && !iscsi_targets.is_empty() {
        return usage("--iscsi-target applies only to --role program".to_owned());
    }
    let identity = Identity::new(name, role, volumes).with_programs(programs);
    if let Some(grant) = read_only_volumes.iter().find(|grant| identity.may_use(grant)) {
        return usage(format!("{grant:?} cannot be read-only, because --volume also grants it"));
    }
    let identity =
        identity.with_read_only_volumes(read_only_volumes).with_iscsi_targets(iscsi_targets);
    if identity.uris().iter().map(String::len).sum::<usize>() > NAMES_BYTES_MAX {
        return usage("too many volumes for one certificate; grant a prefix with *".to_owned());
    }
    Ok(identity)
}

item! {
    "Certificate" for Certificate, |self, _|
    name: self.serial;
    "NAME" => self.name,
    "ROLE" => self.role,
    "VOLUMES" => self.volumes.join(","),
    "SERIAL" => self.serial,
    "EXPIRES" => self.expires,
    "STATE" => self.state,
}
