//! The name, role and volume grants that a certificate carries.

use std::{fmt, sync::Arc};

use x509_parser::{extensions::GeneralName, parse_x509_certificate};

use crate::{iscsi, shell::quoted, users::Stranger};

/// Prefixes of the URI subject alternative names. URIs rather than subject fields carry the role, so that a CA shared
/// with other services does not grant one by accident.
const ROLE_URI: &str = "urn:tidewater:role:";
const VOLUME_URI: &str = "urn:tidewater:volume:";
/// A read-only grant has its own prefix. Releases up to 0.3.0 ignore unknown URIs, so they would permit writes if it
/// were a full grant plus a read-only marker.
const READ_ONLY_VOLUME_URI: &str = "urn:tidewater:read-only-volume:";
const PROGRAM_URI: &str = "urn:tidewater:program:";
const SETTINGS_URI: &str = "urn:tidewater:settings:read";

/// What the holder of a certificate may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Role {
    /// Manages the cluster and uses any volume.
    Admin,
    /// Reads cluster state, but no volume data.
    Viewer,
    /// A meta node, a chunkserver or a gateway for any volume.
    Server,
    /// Uses the granted volumes, in its own name or that of a granted program.
    Program,
}

impl Role {
    /// Every role.
    pub const ALL: [Self; 4] = [Self::Admin, Self::Viewer, Self::Server, Self::Program];

    /// The role's name in certificates, events and the CLI.
    pub fn name(self) -> &'static str {
        match self {
            Self::Admin => "admin",
            Self::Viewer => "viewer",
            Self::Server => "server",
            Self::Program => "program",
        }
    }
}

/// The subject of a certificate. Displays as `ROLE:NAME`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// The subject's common name. For a program, this is the program's name.
    pub name: String,
    /// The subject's role.
    pub role: Role,
    /// Volumes granted to a program: names, or prefixes followed by `*`.
    pub volumes: Vec<String>,
    /// Other programs for which this program may act: names, or prefixes followed by `*`. A host that runs other
    /// programs needs these grants.
    pub programs: Vec<String>,
    /// Volumes that a program may only read: names, or prefixes followed by `*`.
    pub read_only_volumes: Vec<String>,
    /// Whether a program may read the cluster's settings, which a backup service stores in its repository.
    pub reads_settings: bool,
}

/// Whether `grant`, which is a name or a prefix followed by `*`, matches `name`.
pub fn grant_matches(grant: &str, name: &str) -> bool {
    grant.strip_suffix('*').map_or(name == grant, |prefix| name.starts_with(prefix))
}

fn is_granted(grants: &[String], name: &str) -> bool {
    // A grant such as `*` must not reveal the CHAP secrets of iSCSI targets.
    let may_apply = |grant: &&String| iscsi::is_reserved(grant) || !iscsi::is_reserved(name);
    grants.iter().filter(may_apply).any(|grant| grant_matches(grant, name))
}

impl Identity {
    /// Creates an identity, for issuing a certificate.
    pub fn new(name: impl Into<String>, role: Role, volumes: Vec<String>) -> Self {
        Self {
            name: name.into(),
            role,
            volumes,
            programs: Vec::new(),
            read_only_volumes: Vec::new(),
            reads_settings: false,
        }
    }

    /// Sets the other programs for which a program may act.
    #[must_use]
    pub fn with_programs(self, programs: Vec<String>) -> Self {
        Self { programs, ..self }
    }

    /// Sets the volumes that a program may only read.
    #[must_use]
    pub fn with_read_only_volumes(self, read_only_volumes: Vec<String>) -> Self {
        Self { read_only_volumes, ..self }
    }

    /// Sets whether a program may read the cluster's settings.
    #[must_use]
    pub fn with_settings(self, reads_settings: bool) -> Self {
        Self { reads_settings, ..self }
    }

    /// Adds the grants with which `iscsi run` serves `targets`: names, or prefixes followed by `*`. Each target's disk
    /// needs a grant of its own.
    #[must_use]
    pub fn with_iscsi_targets(mut self, targets: &[String]) -> Self {
        for target in targets {
            self.programs.push(iscsi::program(target));
            self.volumes.push(iscsi::state_volume(target));
            self.read_only_volumes.push(iscsi::access_volume(target));
        }
        self
    }

    /// The command that issues a certificate for this identity, without its `--out`.
    pub fn issue_command(&self) -> String {
        let name = quoted(&self.name);
        let mut words = vec![format!("tidewater cert issue {name} --role {}", self.role.name())];
        for (flag, grants) in [
            ("--volume", &self.volumes),
            ("--read-only-volume", &self.read_only_volumes),
            ("--program", &self.programs),
        ] {
            words.extend(grants.iter().map(|grant| format!("{flag} {}", quoted(grant))));
        }
        words.extend(self.reads_settings.then(|| "--read-settings".to_owned()));
        words.join(" ")
    }

    /// Reads the identity from a DER certificate, without verifying the certificate.
    ///
    /// # Errors
    ///
    /// Returns the reason if the certificate is malformed, or does not have exactly one name and one role.
    pub fn of_certificate(der: &[u8]) -> Result<Self, &'static str> {
        const MALFORMED: &str = "the certificate is malformed";
        let (_, certificate) = parse_x509_certificate(der).map_err(|_| MALFORMED)?;
        let names: Vec<_> = certificate.subject().iter_common_name().collect();
        let [name] = names[..] else { return Err("the certificate must have one common name") };
        let others = certificate.subject_alternative_name().map_err(|_| MALFORMED)?;
        let uris = others.iter().flat_map(|names| &names.value.general_names);
        let uris = uris.filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        });
        Self::from_uris(name.as_str().map_err(|_| MALFORMED)?, uris)
    }

    /// Reads the identity from a common name and URI names.
    pub fn from_uris<'a>(
        name: &str,
        uris: impl Iterator<Item = &'a str>,
    ) -> Result<Self, &'static str> {
        if name.is_empty() || name.chars().any(char::is_control) {
            return Err("the certificate's common name is empty or has control characters");
        }
        let mut roles = Vec::new();
        let mut volumes = Vec::new();
        let mut read_only = Vec::new();
        let mut programs = Vec::new();
        let mut reads_settings = false;
        for uri in uris {
            if let Some(text) = uri.strip_prefix(ROLE_URI) {
                let role = Role::ALL.into_iter().find(|role| role.name() == text);
                roles.push(role.ok_or("the certificate names an unknown role")?);
            } else if let Some(text) = uri.strip_prefix(VOLUME_URI) {
                volumes.push(decode(text).ok_or("the certificate has a malformed volume grant")?);
            } else if let Some(text) = uri.strip_prefix(READ_ONLY_VOLUME_URI) {
                read_only.push(decode(text).ok_or("the certificate has a malformed volume grant")?);
            } else if let Some(text) = uri.strip_prefix(PROGRAM_URI) {
                programs.push(decode(text).ok_or("the certificate has a malformed program grant")?);
            } else if uri == SETTINGS_URI {
                reads_settings = true;
            }
        }
        let [role] = roles[..] else {
            return Err("the certificate must have one URI name urn:tidewater:role:ROLE");
        };
        let identity = Self::new(name, role, volumes).with_programs(programs);
        Ok(identity.with_read_only_volumes(read_only).with_settings(reads_settings))
    }

    /// The URI subject alternative names that encode the role and the grants.
    pub fn uris(&self) -> Vec<String> {
        let grants = self.volumes.iter().map(|volume| format!("{VOLUME_URI}{}", encode(volume)));
        let programs = self.programs.iter().map(|name| format!("{PROGRAM_URI}{}", encode(name)));
        let read_only = self.read_only_volumes.iter();
        let read_only = read_only.map(|name| format!("{READ_ONLY_VOLUME_URI}{}", encode(name)));
        let role = format!("{ROLE_URI}{}", self.role.name());
        let settings = self.reads_settings.then(|| SETTINGS_URI.to_owned());
        [role].into_iter().chain(grants).chain(read_only).chain(programs).chain(settings).collect()
    }

    /// Whether the subject may read and write the volume called `name`.
    pub fn may_use(&self, name: &str) -> bool {
        match self.role {
            Role::Admin | Role::Server => true,
            Role::Viewer => false,
            Role::Program => is_granted(&self.volumes, name),
        }
    }

    /// Whether the subject may read the volume called `name`.
    pub fn may_read(&self, name: &str) -> bool {
        self.may_use(name)
            || self.role == Role::Program && is_granted(&self.read_only_volumes, name)
    }

    /// Whether the subject may act in the name of `program`. The empty name is nobody's, so it is always allowed.
    pub fn may_act_as(&self, program: &str) -> bool {
        match self.role {
            Role::Admin | Role::Server => true,
            Role::Viewer => false,
            Role::Program => program.is_empty() || program == self.name || self.manages(program),
        }
    }

    /// Whether the subject has a program grant on `program`, which also lets it remove instances.
    pub fn manages(&self, program: &str) -> bool {
        !program.is_empty() && is_granted(&self.programs, program)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.role.name(), self.name)
    }
}

/// Who is at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A peer without a certificate that is among the listener's [users](crate::users). All its requests are permitted.
    Trusted,
    /// A peer without a certificate that is not among those users. All its requests are denied.
    Refused(Stranger),
    /// A peer that connected without TLS although this process requires it. All its requests are denied.
    Anonymous,
    /// A peer with a verified certificate.
    Certified(Arc<Identity>),
}

fn encode(name: &str) -> String {
    let byte = |byte: u8| match byte {
        b'/' | b'-' | b'.' | b'_' | b'*' => char::from(byte).to_string(),
        _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(byte).collect()
}

fn decode(text: &str) -> Option<String> {
    let mut bytes = Vec::new();
    let mut input = text.bytes();
    while let Some(byte) = input.next() {
        let mut digit = || char::from(input.next()?).to_digit(16);
        bytes.push(if byte == b'%' { (digit()? * 16 + digit()?) as u8 } else { byte });
    }
    String::from_utf8(bytes).ok().filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_grant_is_a_whole_name_or_an_explicit_prefix() {
        let program = Identity::new("db", Role::Program, vec!["logs".into(), "prod/db-*".into()]);
        for (name, granted) in [
            ("logs", true),
            ("logs2", false),
            ("prod/db-01", true),
            ("prod/db", false),
            ("", false),
        ] {
            assert_eq!(program.may_use(name), granted, "{name}");
        }
        assert!(!Identity::new("v", Role::Viewer, vec!["*".into()]).may_use("logs"));
    }

    #[test]
    fn only_a_grant_on_a_target_reads_its_secrets_and_none_writes_them() {
        let secrets = iscsi::access_volume("vm-1");
        let broad = Identity::new("a", Role::Program, vec!["*".into(), ".*".into()]);
        assert!(broad.may_use(".hidden") && !broad.may_read(&secrets));
        let host = broad.with_iscsi_targets(&["vm-*".into()]);
        assert!(host.may_read(&secrets) && !host.may_use(&secrets));
        assert!(host.may_use(&iscsi::state_volume("vm-1")) && host.may_act_as("iscsi/vm-1"));
        assert!(!host.may_read(&iscsi::access_volume("db")) && !host.may_act_as("iscsi/db"));
    }

    #[test]
    fn a_read_only_grant_is_no_grant_to_an_earlier_release() {
        let reader =
            |role| Identity::new("a", role, Vec::new()).with_read_only_volumes(vec!["t/*".into()]);
        let program = reader(Role::Program);
        assert!(program.may_read("t/a") && !program.may_use("t/a") && !program.may_read("u"));
        assert_eq!(program.uris()[1..], ["urn:tidewater:read-only-volume:t/*"]);
        assert!(!reader(Role::Viewer).may_read("t/a"));
    }

    #[test]
    fn program_grant_covers_other_names_and_no_volume() {
        let node = Identity::new("node", Role::Program, Vec::new());
        assert!(!node.may_act_as("k8s/web") && !node.manages("node"));
        let node = node.with_programs(vec!["k8s/*".into()]);
        assert!(node.may_act_as("k8s/web") && node.may_act_as("node"));
        assert!(!node.may_act_as("db") && !node.may_use("k8s/web"));
    }

    #[test]
    fn a_certificate_needs_exactly_one_known_role() {
        let admin = "urn:tidewater:role:admin";
        let viewer = "urn:tidewater:role:viewer";
        let bad_grant = "urn:tidewater:volume:a%2";
        for uris in [&[][..], &[admin, viewer], &["urn:tidewater:role:root"], &[admin, bad_grant]] {
            assert!(Identity::from_uris("a", uris.iter().copied()).is_err(), "{uris:?}");
        }
        assert!(Identity::from_uris("a\x1b[2J", [admin].into_iter()).is_err());
        assert!(Identity::from_uris("a", ["spiffe://other/a", admin].into_iter()).is_ok());
    }

    proptest! {
        #[test]
        fn grants_survive_encoding(volumes in prop::collection::vec(".{1,12}", 0..4), settings: bool) {
            let programs = volumes.iter().skip(1).cloned().collect();
            let read_only = volumes.iter().rev().skip(1).cloned().collect();
            let identity = Identity::new("db", Role::Program, volumes).with_programs(programs);
            let identity = identity.with_read_only_volumes(read_only).with_settings(settings);
            let uris = identity.uris();
            prop_assert!(uris.iter().all(|uri| uri.bytes().all(|byte| byte.is_ascii_graphic())));
            prop_assert_eq!(Identity::from_uris("db", uris.iter().map(String::as_str)), Ok(identity));
        }
    }
}
