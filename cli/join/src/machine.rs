//! Where a joining machine keeps its files, and whether it is fit to join.

use std::{
    fs::{self, File},
    net::TcpListener,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tidewater_base::{
    config::{self, ChunkserverFile, MetaFile},
    failure::{Code, Failure},
    file_system::check_on_disk,
};
use tidewater_proto::tls::{CA_FILE, Identity, Role, key_pair_files};

use super::{
    JoinArgs,
    files::{self, Account, PRIVATE, PUBLIC},
    services::Service,
    token::{Files, Token, sha256},
};

/// The directories and the account of the Debian package.
const SYSTEM_CONFIG: &str = "/etc/tidewater";
const SYSTEM_DATA: &str = "/var/lib/tidewater";
const SYSTEM_USER: &str = "tidewater";

/// All paths are absolute.
pub(super) struct Machine {
    pub(super) config: PathBuf,
    pub(super) tls: PathBuf,
    /// The parent of the servers' data directories, and whether `--data-dir` named it.
    data: (PathBuf, bool),
    /// `None` for the user who runs this command.
    pub(super) owner: Option<Account>,
}

fn absolute(path: &Path) -> Result<PathBuf, Failure> {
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

impl Machine {
    pub(super) fn new(args: &JoinArgs, tls: Option<&Path>, token: &Token) -> Result<Self, Failure> {
        let config = args.config_dir.clone();
        let config = absolute(
            &config.unwrap_or_else(|| default_directory(SYSTEM_CONFIG, ".config/tidewater")),
        )?;
        let data = args.data_dir.clone();
        let data = absolute(
            &data.unwrap_or_else(|| default_directory(SYSTEM_DATA, ".local/share/tidewater")),
        )?;
        // The console runs as the package's user too. The keys of administrators and programs stay with root.
        let is_service = token.is_server() || token.role == Role::Viewer.name();
        let owner = match &args.user {
            Some(name) => Some(Account::find(name).ok_or_else(|| {
                Failure::new(Code::Usage, format!("this machine has no user {name:?}"))
            })?),
            None if is_service && config == Path::new(SYSTEM_CONFIG) => Account::find(SYSTEM_USER),
            None => None,
        };
        let owner = owner.filter(|owner| owner.uid != rustix::process::geteuid().as_raw());
        let own_tls = || config.join("tls").join(file_stem(token));
        let tls = tls.map_or_else(|| Ok(own_tls()), absolute)?;
        Ok(Self { config, tls, data: (data, args.data_dir.is_some()), owner })
    }

    /// Creates the configuration directory, and keeps other joins out of it until the file is dropped.
    pub(super) fn lock(&self) -> Result<File, Failure> {
        files::create_public(&self.config)?;
        let file =
            File::open(&self.config).map_err(|error| files::failed("open", &self.config, error))?;
        file.try_lock().map_err(|error| {
            Failure::new(Code::Conflict, format!("cannot lock {}: {error}", self.config.display()))
                .hint("another `tidewater join` is running on this machine; wait for it")
        })?;
        Ok(file)
    }

    pub(super) fn config_file(&self, service: Service) -> PathBuf {
        self.config.join(format!("{}.toml", service.name()))
    }

    /// A client's `TIDEWATER_ENDPOINT` and `TIDEWATER_TLS_DIR`.
    pub(super) fn environment_file(&self, token: &Token) -> PathBuf {
        self.config.join(format!("{}.env", file_stem(token)))
    }

    /// `--data-dir` takes precedence over an existing configuration file, which is checked here.
    pub(super) fn data_directory(&self, service: Service) -> Result<PathBuf, Failure> {
        let file = self.config_file(service);
        let configured = match service {
            _ if !file.exists() => None,
            Service::Meta => config::read::<MetaFile>(&file)?.data_dir,
            Service::Chunkserver => config::read::<ChunkserverFile>(&file)?.data_dir,
        };
        let (parent, is_named) = &self.data;
        absolute(&configured.filter(|_| !is_named).unwrap_or_else(|| parent.join(service.name())))
    }

    /// Finds what would make the join fail or do harm, while the token is still unused.
    pub(super) fn check(&self, args: &JoinArgs, token: &Token) -> Result<(), Failure> {
        self.check_tls_directory(token)?;
        if let Some(address) = args.address {
            TcpListener::bind((address, 0)).map_err(|error| {
                Failure::new(Code::Usage, format!("cannot use --address {address}: {error}"))
                    .hint("give an address of this machine that the other machines can reach")
            })?;
        }
        for service in Service::of(token) {
            let directory = self.data_directory(service)?;
            check_on_disk(&directory)?;
            if service == Service::Meta && directory.join("db").exists() {
                let message = format!("{} holds the data of a meta node", directory.display());
                return Err(Failure::new(Code::Conflict, message).hint(
                    "a new meta node needs an empty directory; remove the old node from its cluster and move the \
                     directory away, or use a token without `--run meta`",
                ));
            }
        }
        Ok(())
    }

    /// Only a certificate of the same subject and cluster may be replaced.
    fn check_tls_directory(&self, token: &Token) -> Result<(), Failure> {
        let conflict = |what: &str| {
            Err(Failure::new(Code::Conflict, format!("{} holds {what}", self.tls.display()))
                .hint("move the directory away, or choose another --config-dir; the token is still unused"))
        };
        if self.tls.join("ca-key.pem").exists() {
            return conflict("a certificate authority");
        }
        for role in [Role::Server, Role::Program] {
            let Ok(der) = CertificateDer::from_pem_file(self.tls.join(key_pair_files(role)[0]))
            else {
                continue;
            };
            let trusted = fs::read(self.tls.join(CA_FILE)).unwrap_or_default();
            let mut trusted = CertificateDer::pem_slice_iter(&trusted).flatten();
            if !trusted.any(|der| token.pins.contains(&sha256(&der))) {
                return conflict("a certificate of another cluster");
            }
            match Identity::of_certificate(&der) {
                Ok(old) if old.name == token.name && old.role.name() == token.role => {}
                Ok(old) => return conflict(&format!("the certificate of {old}")),
                Err(_) => return conflict("another certificate"),
            }
        }
        Ok(())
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

/// The packaged configuration expects `tls/server`. A client's files are named after it.
fn file_stem(token: &Token) -> String {
    if token.is_server() {
        return "server".to_owned();
    }
    token.name.replace(|c: char| !c.is_alphanumeric() && !"-_".contains(c), "_")
}
