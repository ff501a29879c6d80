//! Writes a joining machine's configuration files. Settings that the join does not concern are kept.

use std::{
    net::{IpAddr, SocketAddr},
    path::Path,
};

use tidewater_base::{
    config::{self, ChunkserverFile, MetaFile, TopologyFile},
    failure::Failure,
};
use tidewater_proto::tls::DIR_VARIABLE;
use toml::{Table, Value};

use super::{
    JoinArgs,
    files::{self, PRIVATE, PUBLIC},
    machine::Machine,
    progress::Admission,
    services::Service,
    token::Token,
};

const META_PORT: u16 = 7400;
const SHARD_PORT: u16 = 7411;
const ENDPOINT_VARIABLE: &str = "TIDEWATER_ENDPOINT";

/// The inputs of the files.
pub(super) struct Settings<'a> {
    pub(super) args: &'a JoinArgs,
    pub(super) token: &'a Token,
    pub(super) machine: &'a Machine,
    pub(super) admission: &'a Admission,
}

/// The address at which the cluster reaches the meta node that `file` configures.
pub(super) fn meta_address(file: &Path) -> Result<String, Failure> {
    let MetaFile { listen, advertise, .. } = config::read(file)?;
    config::required(advertise.or(listen.map(|listen| listen.to_string())), "listen")
}

/// The address that identifies the chunkserver that `file` configures.
pub(super) fn chunkserver_address(file: &Path) -> Result<String, Failure> {
    let ChunkserverFile { listen, advertise, .. } = config::read(file)?;
    let listen = config::required(listen, "listen")?;
    Ok(SocketAddr::new(advertise.unwrap_or(listen.ip()), listen.port()).to_string())
}

impl Settings<'_> {
    pub(super) fn write(&self) -> Result<(), Failure> {
        let Self { token, machine, admission, .. } = *self;
        let mut endpoints = admission.endpoints.clone();
        if !token.is_server() {
            return self.write_environment(&endpoints.join(","));
        }
        for service in Service::of(token) {
            let file = machine.config_file(service);
            let data = machine.data_directory(service)?;
            files::create_private(&data, machine.owner.as_ref())?;
            self.edit(&file, |table| {
                set(table, "data-dir", data.to_string_lossy().into_owned());
                match service {
                    Service::Meta => self.meta(table),
                    Service::Chunkserver => self.chunkserver(table, &endpoints),
                }
            })?;
            if service == Service::Meta {
                endpoints.push(meta_address(&file)?);
            }
        }
        self.edit(&machine.config.join("gateway.toml"), |table| {
            if table.is_empty() {
                set(table, "export-all", true);
            }
            set(table, "meta", endpoints);
        })
    }

    fn address(&self) -> IpAddr {
        self.args.address.unwrap_or(self.admission.address)
    }

    /// Keeps an address that the operator has configured. The packaged files have loopback addresses.
    fn listen(&self, configured: Option<&Value>, port: u16) -> SocketAddr {
        match configured.and_then(|value| value.as_str()?.parse::<SocketAddr>().ok()) {
            Some(old) if old.ip().is_unspecified() => old,
            Some(old) if self.args.address.is_none() && !old.ip().is_loopback() => old,
            old => SocketAddr::new(self.address(), old.map_or(port, |old| old.port())),
        }
    }

    fn meta(&self, table: &mut Table) {
        let listen =
            self.args.meta_listen.unwrap_or_else(|| self.listen(table.get("listen"), META_PORT));
        set(table, "id", self.admission.meta_id.cast_signed());
        set(table, "cluster", self.admission.cluster.clone());
        set(table, "listen", listen.to_string());
        if self.needs_advertise(table, listen) {
            set(table, "advertise", SocketAddr::new(self.address(), listen.port()).to_string());
        }
    }

    fn needs_advertise(&self, table: &Table, listen: SocketAddr) -> bool {
        listen.ip().is_unspecified()
            && (self.args.address.is_some() || !table.contains_key("advertise"))
    }

    fn chunkserver(&self, table: &mut Table, endpoints: &[String]) {
        let configured =
            table.get("shard-listen").and_then(Value::as_array).cloned().unwrap_or_default();
        let mut shards = self.args.shard_listen.clone();
        if shards.is_empty() {
            shards.extend(configured.iter().map(|old| self.listen(Some(old), SHARD_PORT)));
        }
        if shards.is_empty() {
            shards.push(self.listen(None, SHARD_PORT));
            table.entry("shards").or_insert("auto".into());
        }
        // Nothing binds this address. It only has to differ from that of every other chunkserver.
        let control = SocketAddr::new(shards[0].ip(), shards[0].port().saturating_sub(1));
        set(table, "meta", endpoints.to_vec());
        set(table, "listen", control.to_string());
        set(table, "shard-listen", shards.iter().map(ToString::to_string).collect::<Vec<_>>());
        if self.needs_advertise(table, control) {
            set(table, "advertise", self.address().to_string());
        }
        let TopologyFile { region, zone, rack, host } = &self.args.topology;
        for (key, value) in [("region", region), ("zone", zone), ("rack", rack), ("host", host)] {
            if !value.is_empty() {
                set_in(table, "topology", key, value);
            }
        }
    }

    /// Changes a TOML file, and points it at the TLS directory. Its comments survive only in `FILE.before-join`.
    fn edit(&self, path: &Path, change: impl FnOnce(&mut Table)) -> Result<(), Failure> {
        let mut table = Table::new();
        if let Some(text) = files::read(path)? {
            table = config::read(path)?;
            let saved = path.with_added_extension("before-join");
            if !saved.exists() && !text.starts_with(HEADER) {
                files::write(&saved, &text, PRIVATE, None)?;
            }
        }
        change(&mut table);
        set_in(&mut table, "tls", "dir", &self.machine.tls.to_string_lossy());
        files::write(path, &format!("{HEADER}{table}"), mode_of(path), None)
    }

    /// Sets two variables in a file that both a shell and systemd can read.
    fn write_environment(&self, endpoints: &str) -> Result<(), Failure> {
        let path = self.machine.environment_file(self.token);
        let old = files::read(&path)?.unwrap_or_default();
        let tls = self.machine.tls.to_string_lossy();
        let variables = [(ENDPOINT_VARIABLE, endpoints), (DIR_VARIABLE, &*tls)];
        let is_replaced = |line: &&str| {
            line.split_once('=')
                .is_some_and(|(old, _)| variables.iter().any(|(name, _)| *name == old))
        };
        let mut lines: Vec<_> =
            old.lines().filter(|line| !is_replaced(line)).map(str::to_owned).collect();
        lines.extend(variables.map(|(name, value)| format!("{name}={}", quoted(value))));
        files::write(&path, &(lines.join("\n") + "\n"), mode_of(&path), None)
    }
}

const HEADER: &str = "# Written by `tidewater join`. You may edit this file; see docs/reference/configuration.md.\n\n";

/// An existing file may hold a password, so it keeps its mode.
fn mode_of(path: &Path) -> u32 {
    use std::os::unix::fs::MetadataExt as _;
    path.metadata().map_or(PUBLIC, |old| old.mode() & 0o777)
}

/// Quotes a word for a shell, if it needs that.
pub fn quoted(word: &str) -> String {
    if word.chars().all(|c| c.is_ascii_alphanumeric() || "/.,:_-=@".contains(c)) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

fn set(table: &mut Table, key: &str, value: impl Into<Value>) {
    table.insert(key.to_owned(), value.into());
}

fn set_in(table: &mut Table, section: &str, key: &str, value: &str) {
    let mut inner = table.get(section).and_then(Value::as_table).cloned().unwrap_or_default();
    set(&mut inner, key, value);
    set(table, section, Value::Table(inner));
}
