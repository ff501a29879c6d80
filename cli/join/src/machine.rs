//! What a new machine runs, and where it keeps its files.

use std::{
    fs::File,
    path::{Path, PathBuf},
};

use tidewater_base::{
    config::{self, ChunkserverFile, MetaFile},
    failure::{Code, Failure},
};
use tidewater_proto::{
    host_name::{CONFIG_VARIABLE, SYSTEM_CONFIG, USER_CONFIG},
    tls::{CA_FILE, Role},
};

use super::{
    files::{self, Account, PRIVATE, PUBLIC},
    options::MachineArgs,
    services::Service,
    token::{Files, Token},
};

/// The data directory and the account of the Debian package.
pub(super) const SYSTEM_DATA: &str = "/var/lib/tidewater";
pub(super) const SYSTEM_USER: &str = "tidewater";

/// What a machine is to its cluster.
pub(super) struct Member {
    pub(super) name: String,
    pub(super) role: String,
    /// In the order in which they start.
    pub(super) services: Vec<Service>,
    /// Whether it has a host's certificates, rather than one that was sealed into a token.
    pub(super) is_host: bool,
    pub(super) is_witness: bool,
}

impl Member {
    pub(super) fn of(token: &Token) -> Self {
        let meta = token.runs_meta.then_some(Service::Meta);
        let chunkserver = token.runs_chunkserver.then_some(Service::Chunkserver);
        Self {
            name: token.name.clone(),
            role: token.role.clone(),
            services: meta.into_iter().chain(chunkserver).collect(),
            is_host: token.enrols,
            is_witness: token.is_witness,
        }
    }

    pub(super) fn is_server(&self) -> bool {
        self.role == Role::Server.name()
    }

    pub(super) fn runs(&self, service: Service) -> bool {
        self.services.contains(&service)
    }

    /// The services that have a data directory.
    pub(super) fn servers(&self) -> impl Iterator<Item = Service> {
        self.services.iter().copied().filter(|service| !matches!(service, Service::Console(_)))
    }

    /// The packaged configuration expects `tls/server`. A client's files are named after it.
    fn file_stem(&self) -> String {
        if self.is_server() {
            return "server".to_owned();
        }
        file_stem(&self.name)
    }
}

/// The name of the TLS directory of a client or a service.
pub(super) fn file_stem(name: &str) -> String {
    name.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "_")
}

/// All paths are absolute.
pub(super) struct Machine {
    pub(super) member: Member,
    pub(super) config: PathBuf,
    pub(super) tls: PathBuf,
    /// The parent of the servers' data directories, and whether `--data-dir` named it.
    data: (PathBuf, bool),
    /// `None` for the user who runs this command.
    pub(super) owner: Option<Account>,
}

pub(super) fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    let resolved = std::path::absolute(path).map_err(|error| files::failed("use", path, error))?;
    if resolved.to_str().is_none() {
        return Err(Failure::new(Code::Usage, format!("{} is not UTF-8", resolved.display())));
    }
    Ok(resolved.components().collect())
}

/// `system` for root, and otherwise a directory in the user's home.
fn default_directory(system: &str, in_home: &str) -> PathBuf {
    let home = std::env::home_dir().filter(|_| !rustix::process::geteuid().is_root());
    home.map_or_else(|| system.into(), |home| home.join(in_home))
}

/// The directory of the configuration files, unless `--config-dir` has `given` another.
pub(super) fn config_directory(given: Option<&Path>) -> Result<PathBuf, Failure> {
    let inherited = std::env::var_os(CONFIG_VARIABLE).filter(|path| !path.is_empty());
    let chosen = given.map(PathBuf::from).or(inherited.map(PathBuf::from));
    absolute(&chosen.unwrap_or_else(|| default_directory(SYSTEM_CONFIG, USER_CONFIG)))
}

/// Creates the configuration directory, and keeps other set-ups and joins out of it until the file is dropped.
pub(super) fn lock(config: &Path) -> Result<File, Failure> {
    files::create_public(config)?;
    let file = File::open(config).map_err(|error| files::failed("open", config, error))?;
    file.try_lock().map_err(|error| {
        Failure::new(Code::Conflict, format!("cannot lock {}: {error}", config.display()))
            .hint("another command is changing this machine's configuration; wait for it")
    })?;
    Ok(file)
}

impl Machine {
    pub(super) fn new(
        args: &MachineArgs,
        config: PathBuf,
        tls: Option<&Path>,
        member: Member,
    ) -> Result<Self, Failure> {
        let data = args.data_dir.clone();
        let data = absolute(
            &data.unwrap_or_else(|| default_directory(SYSTEM_DATA, ".local/share/tidewater")),
        )?;
        // The console runs as the package's user too. The keys of administrators and programs stay with root.
        let is_service = member.is_server() || member.role == Role::Viewer.name();
        let owner = match &args.user {
            Some(name) => Some(Account::find(name).ok_or_else(|| {
                Failure::new(Code::Usage, format!("this machine has no user {name:?}"))
            })?),
            None if is_service && config == Path::new(SYSTEM_CONFIG) => Account::find(SYSTEM_USER),
            None => None,
        };
        let owner = owner.filter(|owner| owner.uid != rustix::process::geteuid().as_raw());
        let own_tls = || config.join("tls").join(member.file_stem());
        let tls = tls.map_or_else(|| Ok(own_tls()), absolute)?;
        Ok(Self { member, config, tls, data: (data, args.data_dir.is_some()), owner })
    }

    /// Whether the machine uses the files of the Debian package.
    pub(super) fn is_packaged(&self) -> bool {
        self.config == Path::new(SYSTEM_CONFIG)
    }

    pub(super) fn config_file(&self, service: Service) -> PathBuf {
        let extension = if matches!(service, Service::Console(_)) { "env" } else { "toml" };
        self.config.join(service.name()).with_extension(extension)
    }

    /// A client's `TIDEWATER_ENDPOINT` and `TIDEWATER_TLS_DIR`.
    pub(super) fn environment_file(&self) -> PathBuf {
        self.config.join(format!("{}.env", self.member.file_stem()))
    }

    /// The data directory under `--data-dir` or its default.
    pub(super) fn default_data_directory(&self, service: Service) -> PathBuf {
        self.data.0.join(service.name())
    }

    /// `--data-dir` takes precedence over an existing configuration file, which is checked here. A chunkserver's
    /// directory stays if it has data, or is on one of its disks.
    pub(super) fn data_directory(&self, service: Service) -> Result<PathBuf, Failure> {
        let file = self.config_file(service);
        let is_named = self.data.1;
        let configured = match service {
            _ if !file.exists() => None,
            Service::Meta => config::read::<MetaFile>(&file)?.data_dir.filter(|_| !is_named),
            Service::Chunkserver => {
                let ChunkserverFile { data_dir, device, .. } = config::read(&file)?;
                data_dir.filter(|path| {
                    !is_named
                        || path.join("catalog").exists()
                        || device.iter().any(|device| path.parent() == Some(&device.path))
                })
            }
            Service::Console(_) => None,
        };
        absolute(&configured.unwrap_or_else(|| self.default_data_directory(service)))
    }

    /// Writes the certificate last, so that a directory which has one is complete.
    pub(super) fn write_tls_directory(&self, contents: &Files) -> Result<(), Failure> {
        files::create_private(&self.tls, self.owner.as_ref())?;
        let mut ordered: Vec<_> = contents.iter().collect();
        ordered.sort_by_key(|(name, _)| *name != CA_FILE && name.ends_with("-cert.pem"));
        for (name, text) in ordered {
            let mode = if name.ends_with("-key.pem") { PRIVATE } else { PUBLIC };
            files::write(&self.tls.join(name), text, mode, self.owner.as_ref())?;
        }
        Ok(())
    }
}
