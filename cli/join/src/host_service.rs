//! Installs a service on this host: its certificate, its files and its systemd units.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, lchown},
    path::{Path, PathBuf},
    time::Duration,
};

use tidewater_base::failure::{Code, Failure};
use tidewater_ca::Draft;
use tidewater_client::Cluster;
use tidewater_proto::{
    host_name::SYSTEM_CONFIG,
    rpc,
    shell::quoted,
    tls::{self, Credentials, DIR_VARIABLE, Identity, Mode, Role},
};

use super::{
    certificates::issue_into,
    environment,
    files::{self, Account, PRIVATE},
    machine::{self, SYSTEM_USER},
    services::{SYSTEMD_RUNS, start_unit, systemctl},
    settings::ENDPOINT_VARIABLE,
};

/// How long the cluster may take to accept an existing certificate.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// A service that the package's units run from an environment file.
pub struct HostService {
    /// The subject of the service's certificate, which is kept in `tls/NAME` of the configuration directory.
    pub identity: Identity,
    /// Relative to the configuration directory. Only its owner can read it, and its other lines are kept.
    pub environment_file: PathBuf,
    /// The variables besides `TIDEWATER_ENDPOINT` and `TIDEWATER_TLS_DIR`.
    pub variables: Vec<(String, String)>,
    /// The names and contents of files in the configuration directory that only the package's user can read.
    pub secrets: Vec<(String, Vec<u8>)>,
    /// Directories that are created for the package's user. In one that exists, the user gets root's files.
    pub directories: Vec<PathBuf>,
    /// In the order in which they start.
    pub units: Vec<Unit>,
}

/// One process of a [`HostService`].
pub struct Unit {
    /// The systemd unit, with its suffix.
    pub name: String,
    /// The arguments of `tidewater` that run the process without systemd.
    pub arguments: Vec<String>,
    /// Whether the unit runs as root instead of the package's user.
    pub runs_as_root: bool,
}

/// The result of [`HostService::install`].
pub struct Installed {
    /// False without systemd or the package's units. The commands that start the service have then been printed.
    pub is_started: bool,
    /// An absolute path.
    pub environment_file: PathBuf,
    /// `None` in a cluster without TLS.
    pub tls_dir: Option<PathBuf>,
}

impl HostService {
    /// `/etc/tidewater` for root.
    pub fn config_directory() -> Result<PathBuf, Failure> {
        machine::config_directory(None)
    }

    /// The current value of a variable in an environment file of the configuration directory.
    pub fn variable(
        environment_file: impl AsRef<Path>,
        name: &str,
    ) -> Result<Option<String>, Failure> {
        let text = files::read(&Self::config_directory()?.join(environment_file))?;
        Ok(text.and_then(|text| environment::value(&text, name)))
    }

    /// Writes the service's files, and enables and starts its units. A repetition restarts them only after a change.
    pub async fn install(&self, cluster: &Cluster) -> Result<Installed, Failure> {
        if let Some((name, _)) = self.variables.iter().find(|(_, value)| value.contains('\n')) {
            return Err(Failure::new(Code::Usage, format!("the value of {name} has a line break")));
        }
        let config = Self::config_directory()?;
        let _lock = machine::lock(&config)?;
        let is_packaged = config == Path::new(SYSTEM_CONFIG);
        let owner = is_packaged.then(|| Account::find(SYSTEM_USER)).flatten();
        let owner = owner.as_ref();
        let has_units = is_packaged && self.has_units().await;

        let mut tls_dir = None;
        let mut is_changed = false;
        if let Some(caller) = tls::current()? {
            let directory = config.join("tls").join(machine::file_stem(&self.identity.name));
            is_changed = self.ensure_certificate(cluster, &caller, &directory).await?;
            hand_over(&directory, owner)?;
            tls_dir = Some(directory);
        }

        let path = config.join(&self.environment_file);
        let old = files::read(&path)?.unwrap_or_default();
        let tls = tls_dir.as_deref().map(Path::to_string_lossy).unwrap_or_default();
        let mut variables: Vec<_> =
            self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
        variables.push((DIR_VARIABLE, &*tls));
        is_changed |= self.differs(&config, &old, &variables);
        // A running service follows the meta nodes by itself, so new endpoints need no restart.
        let endpoints = cluster.known_endpoints().join(",");
        variables.push((ENDPOINT_VARIABLE, &endpoints));

        // Stop first, so that a kill cannot leave a unit running with settings that the files no longer show.
        for unit in self.units.iter().rev().filter(|_| has_units && is_changed) {
            systemctl(&["stop", &unit.name]).await?;
        }
        for directory in &self.directories {
            if !directory.exists() {
                files::create_private(directory, owner)?;
            } else if let Some(owner) = owner {
                hand_over_tree(directory, owner).await;
            }
        }
        for (name, contents) in &self.secrets {
            files::write_bytes(&config.join(name), contents, PRIVATE, owner)?;
        }
        files::create_public(path.parent().unwrap_or(&config))?;
        files::write(&path, &environment::with_variables(&old, &variables), PRIVATE, None)?;

        if has_units {
            for unit in &self.units {
                start_unit(&unit.name, false).await?;
            }
        } else {
            self.print_commands(&path, owner);
        }
        Ok(Installed { is_started: has_units, environment_file: path, tls_dir })
    }

    async fn has_units(&self) -> bool {
        let mut arguments = vec!["cat"];
        arguments.extend(self.units.iter().map(|unit| unit.name.as_str()));
        Path::new(SYSTEMD_RUNS).exists() && systemctl(&arguments).await.is_ok()
    }

    /// Whether the installed variables or secrets differ from the wanted ones.
    fn differs(&self, config: &Path, installed: &str, variables: &[(&str, &str)]) -> bool {
        let has_variable = |&(name, value): &(&str, &str)| {
            environment::value(installed, name).as_deref() == Some(value)
        };
        let has_secret = |(name, contents): &(String, Vec<u8>)| {
            fs::read(config.join(name)).is_ok_and(|old| old == *contents)
        };
        !(variables.iter().all(has_variable) && self.secrets.iter().all(has_secret))
    }

    /// Issues a certificate unless `directory` has a suitable one. Returns whether it did.
    async fn ensure_certificate(
        &self,
        cluster: &Cluster,
        caller: &Credentials,
        directory: &Path,
    ) -> Result<bool, Failure> {
        let may_issue = caller.identity().role == Role::Admin
            && !cluster.get_issuer(rpc::Empty {}).await?.holders.is_empty();
        if let Ok(existing) = Credentials::load(directory, Mode::Require) {
            // A certificate from a join token or a CA directory has the grants that an administrator chose.
            let held = existing.identity();
            let suits =
                if may_issue { *held == self.identity } else { held.name == self.identity.name };
            if suits && is_accepted(cluster, existing).await? {
                return Ok(false);
            }
        }
        if !may_issue {
            let message = format!(
                "{} has no valid certificate for {}, and only an admin of a cluster with an issuer can create it here",
                directory.display(),
                self.identity.name
            );
            return Err(Failure::new(Code::Conflict, message)
                .hint("get it with `tidewater join` or `tidewater cert issue`, then run this command again"));
        }
        let mut draft = Draft::new(self.identity.clone(), &[], None)?;
        // The removal of this host then also revokes the service's certificate.
        draft.terms.host = caller.chain().first().and_then(|leaf| leaf.terms().host);
        files::create_private(directory, None)?;
        issue_into(cluster, draft, directory).await?;
        Ok(true)
    }

    fn print_commands(&self, environment_file: &Path, owner: Option<&Account>) {
        eprintln!("systemd does not run the package's units here, so start the service with:");
        let file = quoted(&environment_file.to_string_lossy());
        for unit in &self.units {
            let user = owner.filter(|_| !unit.runs_as_root);
            let user = user.map(|user| format!("runuser -u {} -- ", user.name)).unwrap_or_default();
            let words = unit
                .arguments
                .iter()
                .map(|word| if word.is_empty() { "''".to_owned() } else { quoted(word) });
            let words = words.collect::<Vec<_>>().join(" ");
            eprintln!("  (set -a; . {file}; exec {user}tidewater {words})");
        }
    }
}

/// Whether the cluster accepts a certificate, which may have been revoked or belong to an earlier cluster.
async fn is_accepted(cluster: &Cluster, credentials: Credentials) -> Result<bool, Failure> {
    let builder = Cluster::builder().endpoints(cluster.known_endpoints()).tls(credentials);
    Ok(builder.timeout(ACCEPT_TIMEOUT).build()?.status(rpc::StatusRequest {}).await.is_ok())
}

/// Gives root's files in `directory` to `owner`. A failure is only a warning, because some shares have no owners.
async fn hand_over_tree(directory: &Path, Account { uid, gid, .. }: &Account) {
    // The owner of a parent could replace the directory with a link to any of root's files.
    let is_owned = |path: &Path| path.metadata().is_ok_and(|found| found.uid() == *uid);
    if directory.ancestors().skip(1).any(is_owned) {
        if !is_owned(directory) {
            eprintln!(
                "warning: give {} to the user {SYSTEM_USER}, who must be able to write it",
                directory.display()
            );
        }
        return;
    }
    let mut chown = tokio::process::Command::new("chown");
    // The final dot resolves a directory that is a link. Links inside it are not followed.
    chown.args(["-R", "-P", "--from=0", &format!("{uid}:{gid}")]).arg(directory.join("."));
    if !chown.output().await.is_ok_and(|output| output.status.success()) {
        eprintln!(
            "warning: cannot give {} to the user {SYSTEM_USER}, who must be able to write it",
            directory.display()
        );
    }
}

/// Gives a TLS directory and its files to `owner`, who must read and renew the certificate.
fn hand_over(directory: &Path, owner: Option<&Account>) -> Result<(), Failure> {
    let Some(&Account { uid, gid, .. }) = owner else { return Ok(()) };
    let changed = fs::read_dir(directory).and_then(|entries| {
        for entry in entries {
            lchown(entry?.path(), Some(uid), Some(gid))?;
        }
        lchown(directory, Some(uid), Some(gid))
    });
    changed.map_err(|error| files::failed("change the owner of", directory, error))
}
