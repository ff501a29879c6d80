//! Writes a new machine's configuration files. Other settings in them are kept.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use tidewater_base::{
    config::{self, ChunkserverFile, GatewayFile, MetaFile, TopologyFile},
    failure::Failure,
};
use tidewater_proto::{
    host_name,
    shell::quoted,
    tls::{DIR_VARIABLE, HOST_ADMIN_DIR, HOST_CONSOLE_DIR},
};
use toml::{Table, Value};

use super::{
    environment::{variable, with_variables},
    files::{self, PRIVATE, PUBLIC},
    machine::Machine,
    options::MachineArgs,
    progress::Admission,
    services::Service,
};

/// The placeholder in the packaged files.
pub(super) const PACKAGED_ENDPOINT: &str = "127.0.0.1:7400";
pub(super) const CONSOLE_LISTEN: SocketAddr =
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7480);
pub(super) const META_PORT: u16 = 7400;
pub(super) const SHARD_PORT: u16 = 7411;
pub(super) const ENDPOINT_VARIABLE: &str = "TIDEWATER_ENDPOINT";
/// The packaged settings of the services whose certificate the operator provides.
const SERVICE_FILES: [&str; 3] = ["backup.env", "backup-schedule.env", "iscsi.env"];

/// The inputs of the files.
pub(super) struct Settings<'a> {
    pub(super) args: &'a MachineArgs,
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

/// The host name that `setup` or `join` has written to the files in the configuration directory `config`.
pub fn configured_host_name(config: &Path) -> Option<String> {
    // Every server has this file. One that an operator wrote may have been copied to several hosts.
    let path = config.join("gateway.toml");
    files::read(&path).ok()?.filter(|text| text.starts_with(HEADER))?;
    let gateway: GatewayFile = config::read(&path).ok()?;
    Some(gateway.topology.host).filter(|name| !name.is_empty())
}

impl Settings<'_> {
    pub(super) fn write(&self) -> Result<(), Failure> {
        let machine = self.machine;
        let member = &machine.member;
        let mut endpoints = self.admission.endpoints.clone();
        self.record_host_name()?;
        if !member.is_server() {
            self.write_service_endpoints(&endpoints)?;
            return write_environment(&machine.environment_file(), &endpoints, &machine.tls);
        }
        if member.runs(Service::Meta) {
            self.edit_server(Service::Meta, |table| self.meta(table))?;
            endpoints.push(meta_address(&machine.config_file(Service::Meta))?);
        }
        if member.runs(Service::Chunkserver) {
            self.edit_server(Service::Chunkserver, |table| {
                self.chunkserver(table, &endpoints);
            })?;
        }
        // This reads the earlier endpoints from the gateway's file, and so precedes the change of that file.
        self.write_service_endpoints(&endpoints)?;
        self.edit(&machine.config.join("gateway.toml"), |table| {
            if table.is_empty() {
                set(table, "export-all", true);
            }
            set(table, "meta", endpoints.clone());
            self.topology(table);
        })?;
        if member.is_host && !member.is_witness {
            self.write_client_files(&endpoints)?;
        }
        Ok(())
    }

    /// Stores the host name given for the join. Without one, as on a client, stores the machine's current name.
    fn record_host_name(&self) -> Result<(), Failure> {
        let config = &self.machine.config;
        let given = Some(self.host_label()).filter(|label| !label.is_empty()).map(str::to_owned);
        let name = given
            .or_else(|| host_name::in_directory(config))
            .or_else(|| configured_host_name(config))
            .unwrap_or_else(host_name::of_kernel);
        files::write(&config.join(host_name::FILE), &host_name::record(&name), PUBLIC, None)
    }

    /// Points the installed backup and iSCSI services at the cluster, unless the operator has chosen their endpoints.
    fn write_service_endpoints(&self, endpoints: &[String]) -> Result<(), Failure> {
        let machine = self.machine;
        let earlier = self.earlier_endpoints();
        let tls = quoted(&machine.tls.to_string_lossy());
        for name in SERVICE_FILES {
            let path = machine.config.join(name);
            let Some(text) = files::read(&path)? else { continue };
            let is_chosen = variable(&text, ENDPOINT_VARIABLE)
                .is_some_and(|old| old != PACKAGED_ENDPOINT && Some(old) != earlier.as_deref());
            // A machine can be a client of several clusters, so only the certificate shows which one a service uses.
            let uses_cluster =
                machine.member.is_server() || variable(&text, DIR_VARIABLE) == Some(tls.as_str());
            if uses_cluster && !is_chosen {
                set_variables(&path, &[(ENDPOINT_VARIABLE, &endpoints.join(","))])?;
            }
        }
        Ok(())
    }

    /// The quoted endpoints that an earlier `setup` or `join` wrote. They remain when a host starts afresh.
    fn earlier_endpoints(&self) -> Option<String> {
        let path = self.machine.config.join("gateway.toml");
        let text = files::read(&path).ok()??;
        let gateway: GatewayFile = config::read(&path).ok()?;
        text.starts_with(HEADER).then(|| quoted(&gateway.meta.join(",")))
    }

    /// Points the console and the mounts of `/etc/fstab` at the cluster.
    fn write_client_files(&self, endpoints: &[String]) -> Result<(), Failure> {
        let machine = self.machine;
        let console = machine.config.join("console.env");
        write_environment(&console, endpoints, &machine.tls.with_file_name(HOST_CONSOLE_DIR))?;
        for service in &machine.member.services {
            if let Service::Console(listen) = service
                && *listen != CONSOLE_LISTEN
            {
                set_variables(&console, &[("CONSOLE_OPTIONS", &format!("--listen {listen}"))])?;
            }
        }
        // Existing mounts may use another cluster.
        let mounts = machine.config.join("mount.env");
        let placeholder = format!("{ENDPOINT_VARIABLE}={PACKAGED_ENDPOINT}");
        let is_packaged =
            |line: &str| line.is_empty() || line.starts_with('#') || line == placeholder;
        let old = files::read(&mounts)?.unwrap_or_default();
        if old.lines().all(is_packaged) || old.contains(HOST_ADMIN_DIR) {
            write_environment(&mounts, endpoints, &machine.tls.with_file_name(HOST_ADMIN_DIR))?;
        }
        Ok(())
    }

    /// Creates a server's data directory, and changes its file.
    fn edit_server(
        &self,
        service: Service,
        change: impl FnOnce(&mut Table),
    ) -> Result<(), Failure> {
        let data = self.machine.data_directory(service)?;
        files::create_private(&data, self.machine.owner.as_ref())?;
        self.edit(&self.machine.config_file(service), |table| {
            set(table, "data-dir", data.to_string_lossy().into_owned());
            change(table);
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
        if self.admission.cluster.is_empty() {
            table.remove("cluster");
        } else {
            set(table, "cluster", self.admission.cluster.clone());
        }
        if !self.host_label().is_empty() {
            set(table, "host", self.host_label());
        }
        if self.machine.member.is_witness {
            set(table, "witness", true);
        } else if self.machine.member.is_host {
            // The file may be left from an earlier membership as a witness.
            table.remove("witness");
        }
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
        self.topology(table);
    }

    /// Empty if the servers choose it themselves.
    fn host_label(&self) -> &str {
        let member = &self.machine.member;
        let given = &self.args.topology.host;
        if member.is_host && given.is_empty() { &member.name } else { given }
    }

    fn topology(&self, table: &mut Table) {
        let TopologyFile { region, zone, rack, .. } = &self.args.topology;
        let labels = [
            ("region", region.as_str()),
            ("zone", zone.as_str()),
            ("rack", rack.as_str()),
            ("host", self.host_label()),
        ];
        for (key, value) in labels {
            if !value.is_empty() {
                set_in(table, "topology", key, value);
            }
        }
    }

    /// Changes a TOML file, and points it at the TLS directory.
    fn edit(&self, path: &Path, change: impl FnOnce(&mut Table)) -> Result<(), Failure> {
        edit_file(path, |table| {
            change(table);
            set_in(table, "tls", "dir", &self.machine.tls.to_string_lossy());
        })
    }
}

/// Changes a TOML file. Its comments survive only in `FILE.before-join`.
pub(super) fn edit_file(path: &Path, change: impl FnOnce(&mut Table)) -> Result<(), Failure> {
    let mut table = Table::new();
    if let Some(text) = files::read(path)? {
        table = config::read(path)?;
        let saved = path.with_added_extension("before-join");
        if !saved.exists() && !text.starts_with(HEADER) {
            files::write(&saved, &text, PRIVATE, None)?;
        }
    }
    change(&mut table);
    files::write(path, &format!("{HEADER}{table}"), mode_of(path), None)
}

fn write_environment(path: &Path, endpoints: &[String], tls: &Path) -> Result<(), Failure> {
    let endpoints = endpoints.join(",");
    let tls = tls.to_string_lossy();
    set_variables(path, &[(ENDPOINT_VARIABLE, endpoints.as_str()), (DIR_VARIABLE, &*tls)])
}

pub(super) fn set_variables(path: &Path, variables: &[(&str, &str)]) -> Result<(), Failure> {
    let old = files::read(path)?.unwrap_or_default();
    files::write(path, &with_variables(&old, variables), mode_of(path), None)
}

const HEADER: &str = "# Written by `tidewater setup` or `join`. You may edit this file; see docs/reference/configuration.md.\n\n";

/// An existing file may hold a password, so it keeps its mode.
fn mode_of(path: &Path) -> u32 {
    use std::os::unix::fs::MetadataExt as _;
    path.metadata().map_or(PUBLIC, |old| old.mode() & 0o777)
}

pub(super) fn set(table: &mut Table, key: &str, value: impl Into<Value>) {
    table.insert(key.to_owned(), value.into());
}

fn set_in(table: &mut Table, section: &str, key: &str, value: &str) {
    let mut inner = table.get(section).and_then(Value::as_table).cloned().unwrap_or_default();
    set(&mut inner, key, value);
    set(table, section, Value::Table(inner));
}
