//! The cluster and the certificate that commands use on a server, as its configuration files name them.

use std::path::PathBuf;

use tidewater_base::config::{self, ChunkserverFile, GatewayFile, MetaFile, TlsFile, TlsModeName};
use tidewater_proto::tls::{HOST_ADMIN_DIR, Role, key_pair_files};

use super::{
    machine::config_directory,
    settings::{PACKAGED_ENDPOINT, meta_address},
};

/// Where `join` puts the certificate of a token named `admin`, for a server that has no admin of its own.
const JOINED_ADMIN_DIR: &str = "admin";

/// How this host reaches its cluster.
#[derive(Debug)]
#[non_exhaustive]
pub struct HostDefaults {
    /// Addresses of the meta nodes, starting with this host's.
    pub endpoints: Vec<String>,
    /// The TLS directory of the host's servers.
    pub server_tls: PathBuf,
}

impl HostDefaults {
    /// Returns `None` unless this user's configuration directory describes a server that requires TLS.
    pub fn load() -> Option<Self> {
        let directory = config_directory(None).ok()?;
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
