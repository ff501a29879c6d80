//! Sets up this host's backup service for the repository of a policy.

use std::{
    ffi::OsString,
    path::{Path, PathBuf},
};

use tidewater_backup::{
    ErrorKind, Secret, SecretKind, is_repository_entry, records::repository_of,
    without_parent_steps,
};
use tidewater_client::Cluster;
use tidewater_join::{HostService, Unit};
use tidewater_proto::{
    host_name::SYSTEM_CONFIG,
    rpc,
    tls::{Identity, Role},
};

use crate::{
    commands::{
        backup::{KEY_FILE, Location, PASSPHRASE_FILE},
        form,
    },
    failure::{Code, Failure},
    output::escaped,
    target,
};

const UNIT: &str = "tidewater-backup-schedule.service";
const ENVIRONMENT_FILE: &str = "backup-schedule.env";
const REPOSITORY: &str = "TIDEWATER_BACKUP_REPO";
const OPTIONS: &str = "SCHEDULE_OPTIONS";
const POLICIES: &str = "--policies";
/// In the order of their precedence.
const S3_ENDPOINTS: [&str; 2] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"];
const S3_SETTINGS: [&str; 5] = [
    "AWS_ACCESS_KEY_ID",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
    "AWS_REGION",
    "AWS_DEFAULT_REGION",
];
const CA_BUNDLE: &str = "AWS_CA_BUNDLE";
/// The unit's sandbox makes these read-only, hides them, or replaces them with directories that vanish when it stops.
const SANDBOXED: [&str; 9] =
    ["/boot", "/efi", "/etc", "/home", "/root", "/run/user", "/tmp", "/usr", "/var/tmp"];

#[derive(Clone, Debug, clap::Args)]
#[group(id = "service")]
pub(super) struct Args {
    /// Give this host's backup service the key of an encrypted repository: a file of at least 32 random bytes. A new
    /// repository is encrypted with it [default: the `TIDEWATER_BACKUP_*` variables]
    #[arg(long, value_name = "FILE", requires = "repo", conflicts_with = "passphrase_file")]
    key_file: Option<OsString>,
    /// Like --key-file, but the file holds a passphrase
    #[arg(long, value_name = "FILE", requires = "repo")]
    passphrase_file: Option<OsString>,
    /// Do not set up the backup service on this host, because it runs elsewhere
    #[arg(long, requires = "repo", conflicts_with_all = ["key_file", "passphrase_file"])]
    no_service: bool,
}

/// What a change of a policy does about the backup service.
pub(super) enum Plan {
    Install(Box<HostService>),
    /// This host's service already has the repository.
    Served,
    /// The reason why this host does not serve the repository.
    Elsewhere(String),
}

/// The repository's current and future users.
struct Usage<'a> {
    /// The repository of this host's service.
    configured: Option<&'a str>,
    /// The repositories of the other policies.
    others: Vec<&'a str>,
    /// The policy has this repository already, so the command asks for nothing but the service.
    is_repeated: bool,
}

impl Usage<'_> {
    /// Why this host must not take over the repository at `address`.
    fn obstacle(&self, address: &str) -> Option<String> {
        match self.configured {
            Some(own) if own == address => None,
            Some(own) if self.others.contains(&own) => {
                Some(format!("this host's service serves {own}"))
            }
            _ if self.others.contains(&address) && !self.is_repeated => Some(
                "another policy has this repository, and its service serves this one too"
                    .to_owned(),
            ),
            _ => None,
        }
    }
}

fn variable(name: &str) -> Result<Option<String>, Failure> {
    Ok(HostService::variable(ENVIRONMENT_FILE, name)?.filter(|value| !value.is_empty()))
}

/// The address of the repository that this host's service has.
fn configured_address() -> Result<Option<String>, Failure> {
    let Some(repo) = variable(REPOSITORY)? else { return Ok(None) };
    let endpoint = variable(S3_ENDPOINTS[0])?.or(variable(S3_ENDPOINTS[1])?);
    let address = tidewater_backup::Location::new(&repo, endpoint.as_deref()).address()?;
    Ok(Some(without_parent_steps(&address)))
}

impl Args {
    /// Decides about the service before `policy` gets the repository at `address`. Changes nothing.
    pub(super) async fn plan(
        &self,
        cluster: &Cluster,
        policy: &rpc::ProtectionPolicy,
        address: &str,
    ) -> Result<Plan, Failure> {
        let has_key = self.key_file.is_some() || self.passphrase_file.is_some();
        let elsewhere = |reason: &str| {
            if has_key {
                let message = format!("cannot give the key to a backup service: {reason}");
                return Err(Failure::new(Code::Usage, message)
                    .hint("omit the key here, and give it to the `tidewater backup schedule` that serves the repository"));
            }
            Ok(Plan::Elsewhere(reason.to_owned()))
        };
        if self.no_service {
            return elsewhere("--no-service was given");
        }
        // A form of the console must not configure the console's host.
        if form::is_caller() || !target::is_own_cluster(cluster.endpoints()) {
            return elsewhere("only root on a host of the cluster sets one up");
        }
        if variable(OPTIONS)?.is_some_and(|options| options != POLICIES) {
            return elsewhere(&format!("this host's service has its own {OPTIONS}"));
        }
        let policies = cluster.list_policies(rpc::ListPoliciesRequest::default()).await?.policies;
        let (own, others): (Vec<_>, Vec<_>) =
            policies.iter().partition(|other| other.name == policy.name);
        let configured = configured_address()?;
        let usage = Usage {
            configured: configured.as_deref(),
            others: others.into_iter().map(repository_of).collect(),
            is_repeated: own.into_iter().any(|own| repository_of(own) == address),
        };
        if let Some(reason) = usage.obstacle(address) {
            return elsewhere(&reason);
        }
        let is_configured = usage.configured == Some(address);
        if is_configured && !has_key && !usage.is_repeated && usage.others.contains(&address) {
            return Ok(Plan::Served);
        }
        let mut service = service();
        // The service's file may have credentials and a key that this command lacks.
        if !is_configured || has_key {
            let location = Location::at(address)
                .with_key_files(self.key_file.clone(), self.passphrase_file.clone());
            configure(&mut service, &location, address).await.map_err(|failure| {
                let message =
                    format!("cannot set up the backup service, so nothing was changed: {failure}");
                let advice = failure.hint.map(|hint| format!("{hint}; ")).unwrap_or_default();
                Failure::new(failure.code, message)
                    .because(failure.reason)
                    .hint(format!("{advice}if the service runs elsewhere, add --no-service"))
            })?;
        }
        Ok(Plan::Install(Box::new(service)))
    }
}

/// The service without its repository. Its certificate grants every volume, because any later policy may have the repository.
fn service() -> HostService {
    let arguments = ["backup", "schedule", POLICIES].map(str::to_owned).into();
    HostService {
        identity: Identity::new("backup", Role::Program, vec!["*".to_owned()]).with_settings(true),
        environment_file: ENVIRONMENT_FILE.into(),
        variables: vec![(OPTIONS.to_owned(), POLICIES.to_owned())],
        secrets: Vec::new(),
        directories: Vec::new(),
        units: vec![Unit { name: UNIT.to_owned(), arguments, runs_as_root: false }],
    }
}

/// Checks that this command can open the repository, and gives the service the same settings.
async fn configure(
    service: &mut HostService,
    location: &Location,
    address: &str,
) -> Result<(), Failure> {
    let config = HostService::config_directory()?;
    let exists = match location.open_promptly().await {
        Err(error) if error.kind == ErrorKind::NotFound => {
            location.check_mounted().map(|()| false)?
        }
        opened => opened.map(|_| true)?,
    };
    let mut variables = vec![(REPOSITORY, location.repo.clone())];
    // Each repository has its own files, because the key of an earlier one may have no other copy.
    let stem = format!("backup-{}", &blake3::hash(address.as_bytes()).to_hex()[..8]);
    let mut keep = |extension: &str, contents: Vec<u8>| {
        let name = format!("{stem}.{extension}");
        let path = config.join(&name).display().to_string();
        service.secrets.push((name, contents));
        path
    };
    if let Some(secret) = location.secret()? {
        let (name, unused, extension) = names_of(&secret);
        variables
            .extend([(name, keep(extension, secret.expose().to_vec())), (unused, String::new())]);
    }
    if address.starts_with('/') {
        check_directory(Path::new(address), exists, config == Path::new(SYSTEM_CONFIG))?;
        service.directories.push(address.into());
    } else {
        variables.extend(S3_SETTINGS.map(|name| (name, std::env::var(name).unwrap_or_default())));
        variables.extend(
            S3_ENDPOINTS.map(|name| (name, location.s3_endpoint.clone().unwrap_or_default())),
        );
        let bundle = std::env::var_os(CA_BUNDLE)
            .filter(|path| !path.is_empty())
            .map(std::fs::read)
            .transpose();
        let bundle = bundle.map_err(|error| {
            Failure::new(Code::Usage, format!("cannot read {CA_BUNDLE}: {error}"))
        })?;
        variables.push((CA_BUNDLE, bundle.map(|pem| keep("pem", pem)).unwrap_or_default()));
    }
    service.variables.extend(variables.into_iter().map(|(name, value)| (name.to_owned(), value)));
    Ok(())
}

/// The variable that names the secret's file, the variable for the other kind of secret, and the file's extension.
fn names_of(secret: &Secret) -> (&'static str, &'static str, &'static str) {
    if secret.kind() == SecretKind::KeyFile {
        (KEY_FILE, PASSPHRASE_FILE, "key")
    } else {
        (PASSPHRASE_FILE, KEY_FILE, "passphrase")
    }
}

/// Checks that the service can write to `path`, and that giving it the directory hands over nothing but backups.
fn check_directory(path: &Path, is_repository: bool, is_sandboxed: bool) -> Result<(), Failure> {
    let refuse = |problem: &str| {
        Err(Failure::new(Code::Usage, format!("{} {problem}", path.display())).hint(
            "choose a new directory on a disk or share of its own, such as /mnt/backups/tidewater",
        ))
    };
    let resolved: PathBuf =
        path.ancestors().find_map(|part| part.canonicalize().ok()).unwrap_or_default();
    if is_sandboxed
        && SANDBOXED.iter().any(|root| path.starts_with(root) || resolved.starts_with(root))
    {
        return refuse("is in a directory that the service cannot write");
    }
    let is_foreign =
        |name: &str| name != "lost+found" && !(is_repository && is_repository_entry(name));
    let mut entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    if path.is_file() || entries.any(|entry| is_foreign(&entry.file_name().to_string_lossy())) {
        return refuse("has files that belong to no repository");
    }
    Ok(())
}

impl Plan {
    /// Carries out the plan, once the policy has the repository at `address`.
    pub(super) async fn execute(self, cluster: &Cluster, address: &str) -> Result<(), Failure> {
        let address = escaped(address);
        match self {
            Self::Served => {}
            Self::Elsewhere(reason) => eprintln!(
                "note: backups need a running `tidewater backup schedule --policies` for {address}; none was set up here: {}",
                escaped(&reason)
            ),
            Self::Install(service) => {
                let installed = Box::pin(service.install(cluster)).await.map_err(|failure| {
                    let message = format!(
                        "the policy is in place, but its backup service is not running: {failure}"
                    );
                    let hint = failure
                        .hint
                        .unwrap_or_else(|| "remove the cause, and repeat the command".to_owned());
                    Failure::new(failure.code, message).because(failure.reason).hint(hint)
                })?;
                if installed.is_started {
                    eprintln!("note: {UNIT} on this host backs up to {address}");
                }
                if service.variables.iter().any(|(name, _)| name == KEY_FILE) {
                    eprintln!(
                        "note: keep a copy of the key outside the cluster; no backup can be restored without it"
                    );
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_takes_a_repository_unless_that_abandons_another_or_duplicates_a_service() {
        let takes = |configured, others: &[&str], is_repeated| {
            Usage { configured, others: others.to_vec(), is_repeated }.obstacle("/new").is_none()
        };
        assert!(takes(None, &["", "/other"], false));
        assert!(takes(Some("/new"), &["/new"], false));
        assert!(takes(Some("/old"), &[], false));
        assert!(!takes(Some("/old"), &["/old"], true));
        assert!(!takes(None, &["/new"], false));
        assert!(takes(None, &["/new"], true));
    }

    #[test]
    fn service_gets_no_directory_with_other_files_or_behind_its_sandbox() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        for name in ["lost+found", "objects"] {
            std::fs::create_dir(path.join(name)).unwrap();
        }
        assert!(check_directory(path, true, false).is_ok());
        assert!(check_directory(path, false, false).is_err());
        assert!(check_directory(&path.join("new/repository"), false, false).is_ok());
        std::fs::write(path.join("file"), "").unwrap();
        assert!(check_directory(path, true, false).is_err());
        assert!(check_directory(&path.join("file"), false, false).is_err());
        assert!(check_directory(Path::new("/var/tmp/backups"), false, true).is_err());
    }
}
