//! The cluster and the certificate that commands use on a host or a client, as its configuration files name them.

use std::path::{Path, PathBuf};

use tidewater_base::config::{self, ChunkserverFile, GatewayFile, MetaFile, TlsFile, TlsModeName};
use tidewater_proto::tls::{
    DIR_VARIABLE, HOST_ADMIN_DIR, Identity, Role, key_pair_files, pki::Certificate,
};

use super::{
    environment, files,
    machine::{config_directory, file_stem},
    progress::Progress,
    settings::{ENDPOINT_VARIABLE, PACKAGED_ENDPOINT, meta_address},
};

/// Where `join` puts the certificate of a token named `admin`, for a server that has no admin of its own.
const JOINED_ADMIN_DIR: &str = "admin";

/// How this host reaches its cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct HostDefaults {
    /// Addresses of the meta nodes, starting with this host's.
    pub endpoints: Vec<String>,
    /// The TLS directory of the host's servers, or that of a client.
    pub server_tls: PathBuf,
}

impl HostDefaults {
    /// Returns `None` unless this user's configuration directory describes a server that requires TLS, or a client.
    pub fn load() -> Option<Self> {
        let directory = config_directory(None).ok()?;
        Self::of_server(&directory).or_else(|| Self::of_client(&directory))
    }

    /// Like [`Self::load`], but returns `None` on a client.
    pub fn load_server() -> Option<Self> {
        Self::of_server(&config_directory(None).ok()?)
    }

    /// Prefers an admin's certificate. A client of several clusters has no default, and neither has a machine that
    /// runs a meta node without TLS.
    fn of_client(directory: &Path) -> Option<Self> {
        let meta: MetaFile = config::read(&directory.join("meta.toml")).unwrap_or_default();
        let mut joins = Progress::finished(directory);
        let cluster = joins.first()?.1.cluster.clone();
        if meta.data_dir.is_some_and(|data| data.exists())
            || joins.iter().any(|(_, other)| other.cluster != cluster)
        {
            return None;
        }
        joins.sort_by_key(|(_, admission)| admission.name.clone());
        let clients = joins.iter().filter_map(|(_, admission)| {
            let file = directory.join(format!("{}.env", file_stem(&admission.name)));
            let text = files::read(&file).ok()??;
            let endpoints = environment::value(&text, ENDPOINT_VARIABLE)?;
            let server_tls = PathBuf::from(environment::value(&text, DIR_VARIABLE)?);
            let endpoints = endpoints.split(',').map(str::to_owned).collect();
            server_tls.is_dir().then_some(Self { endpoints, server_tls })
        });
        let is_admin = |client: &Self| {
            let pem = std::fs::read(client.server_tls.join(key_pair_files(Role::Admin)[0]));
            let chain = Certificate::parse_chain(&pem.unwrap_or_default()).unwrap_or_default();
            let identity = chain.first().and_then(|leaf| Identity::of_certificate(&leaf.der).ok());
            identity.is_some_and(|identity| identity.role == Role::Admin)
        };
        clients.min_by_key(|client| !is_admin(client))
    }

    pub(super) fn of_server(directory: &Path) -> Option<Self> {
        let meta_file = directory.join("meta.toml");
        let meta: MetaFile = config::read(&meta_file).unwrap_or_default();
        let chunkserver: ChunkserverFile =
            config::read(&directory.join("chunkserver.toml")).unwrap_or_default();
        let gateway: GatewayFile =
            config::read(&directory.join("gateway.toml")).unwrap_or_default();
        // The package also installs the files of servers that the host does not run, with placeholder addresses.
        let mut sources = Vec::new();
        if meta.data_dir.is_some_and(|data| data.exists()) {
            sources.push((meta.tls, Vec::from_iter(meta_address(&meta_file).ok())));
        }
        if chunkserver.data_dir.is_some_and(|data| data.exists()) {
            sources.push((chunkserver.tls, chunkserver.meta));
        }
        if sources.is_empty() || gateway.meta != [PACKAGED_ENDPOINT] {
            sources.push((gateway.tls, gateway.meta));
        }
        let server_tls = sources.iter().find_map(|(tls, _)| required_directory(tls))?;
        // A gateway with another certificate may serve another cluster.
        sources.retain(|(tls, _)| tls.dir.as_ref() == Some(&server_tls));
        let mut endpoints = Vec::new();
        for endpoint in sources.into_iter().flat_map(|(_, listed)| listed) {
            if !endpoints.contains(&endpoint) {
                endpoints.push(endpoint);
            }
        }
        (!endpoints.is_empty()).then_some(Self { endpoints, server_tls })
    }

    /// The TLS directory of the host's admin. Without one, the server's certificate can still read and mount.
    pub fn command_tls(&self) -> PathBuf {
        let admins =
            [HOST_ADMIN_DIR, JOINED_ADMIN_DIR].map(|name| self.server_tls.with_file_name(name));
        let certificate = key_pair_files(Role::Admin)[0];
        let admin = admins.into_iter().find(|directory| directory.join(certificate).exists());
        admin.unwrap_or_else(|| self.server_tls.clone())
    }
}

/// While a cluster still accepts plaintext, a server's certificate would only take rights away from a command.
fn required_directory(tls: &TlsFile) -> Option<PathBuf> {
    let is_required = matches!(tls.mode, None | Some(TlsModeName::Require));
    let certificate = key_pair_files(Role::Server)[0];
    tls.dir.clone().filter(|directory| is_required && directory.join(certificate).exists())
}
