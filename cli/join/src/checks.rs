//! Finds what would make a set-up or a join fail or do harm, before it changes anything.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpListener},
    path::PathBuf,
};

use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tidewater_base::{
    config::{self, ChunkserverFile, MetaFile},
    failure::{Code, Failure},
    file_system::{check_on_disk, existing},
};
use tidewater_proto::{
    file_system::CopyOnWrite,
    tls::{CA_FILE, Identity, Role, key_pair_files},
};

use super::{
    machine::Machine,
    options::MachineArgs,
    progress::Admission,
    services::{Service, Start},
    token::sha256,
};

/// The package's units hide these directories, or mount them read-only.
const CLOSED_TO_UNITS: [&str; 7] = ["/home", "/root", "/tmp", "/var/tmp", "/usr", "/boot", "/etc"];

/// Checks that the machine belongs to no cluster yet. `pins` are the CAs of the cluster that it joins.
pub(super) fn unused(machine: &Machine, pins: &[Vec<u8>]) -> Result<(), Failure> {
    tls_directory(machine, pins)?;
    for service in machine.member.servers() {
        let directory = machine.data_directory(service)?;
        let owner = match service {
            Service::Meta if has_data(machine, service)? => "meta node",
            // A token with a sealed certificate may give an existing chunkserver a new one.
            Service::Chunkserver if machine.member.is_host && has_data(machine, service)? => {
                "chunkserver"
            }
            _ => continue,
        };
        let message = format!("{} holds the data of a {owner}", directory.display());
        return Err(Failure::new(Code::Conflict, message).hint(
            "remove this host from its cluster with `tidewater host remove`, and move the directory away; \
             a host that only needs new certificates takes a token from `join-token create NAME --rejoin`",
        ));
    }
    Ok(())
}

/// Checks that the meta node of a finished run still exists. An empty one must not start under an id that has voted.
pub(super) fn same_meta_node(machine: &Machine, earlier: &Admission) -> Result<(), Failure> {
    let file = machine.config_file(Service::Meta);
    let configured: MetaFile =
        if file.exists() { config::read(&file)? } else { MetaFile::default() };
    let Admission { cluster, meta_id, .. } = earlier;
    let is_same = configured.id == Some(*meta_id) && configured.cluster.as_ref() == Some(cluster);
    if is_same && has_data(machine, Service::Meta)? {
        eprintln!("this host is already set up, and keeps its configuration");
        return Ok(());
    }
    let message = format!(
        "this host ran meta node m{meta_id} of cluster {cluster}, but no longer has its data or configuration"
    );
    Err(Failure::new(Code::Conflict, message)
        .hint("check that its disk is mounted; docs/guides/deploy.md explains how to start afresh"))
}

/// Checks the options. A repeated command may have other ones.
pub(super) fn options(machine: &Machine, args: &MachineArgs, start: Start) -> Result<(), Failure> {
    if let Some(address) = args.address {
        own_address(address)?;
    }
    let mut directories = new_disks(machine, args)?;
    for service in machine.member.servers() {
        directories.push(machine.data_directory(service)?);
    }
    for directory in &directories {
        check_on_disk(directory)?;
        if let Some(kind) = existing(directory).ok().and_then(CopyOnWrite::of) {
            eprintln!("warning: {}: {}", directory.display(), kind.advice());
        }
        let closed = CLOSED_TO_UNITS.into_iter().find(|top| directory.starts_with(top));
        if let Some(top) = closed
            && start == Start::Systemd
            && machine.is_packaged()
        {
            let message =
                format!("cannot use {}: the services may not write to {top}", directory.display());
            return Err(Failure::new(Code::Usage, message)
                .hint("choose a directory under /srv, /mnt or /var/lib"));
        }
    }
    Ok(())
}

fn own_address(address: IpAddr) -> Result<(), Failure> {
    let reason = match TcpListener::bind((address, 0)) {
        Ok(_) if address.is_unspecified() => "it is a wildcard".to_owned(),
        Ok(_) => return Ok(()),
        Err(error) => error.to_string(),
    };
    Err(Failure::new(Code::Usage, format!("cannot use --address {address}: {reason}"))
        .hint("give an address of this machine that the other machines can reach"))
}

/// Checks that a server will be able to listen at `address`, which `flag` chooses.
pub(super) fn free_port(address: SocketAddr, flag: &str) -> Result<(), Failure> {
    TcpListener::bind(address).map(drop).map_err(|error| {
        Failure::new(Code::Usage, format!("cannot listen on {address}: {error}"))
            .hint(format!("stop the program that uses the port, or give {flag} another address"))
    })
}

/// Whether a server has ever started in its data directory.
pub(super) fn has_data(machine: &Machine, service: Service) -> Result<bool, Failure> {
    let database = if service == Service::Meta { "db" } else { "catalog" };
    Ok(machine.data_directory(service)?.join(database).exists())
}

/// Returns the directories of `--disk`, unless the chunkserver already uses them.
fn new_disks(machine: &Machine, args: &MachineArgs) -> Result<Vec<PathBuf>, Failure> {
    if args.disks.is_empty() {
        return Ok(Vec::new());
    }
    if !machine.member.runs(Service::Chunkserver) {
        return Err(Failure::new(
            Code::Usage,
            "this machine runs no chunkserver, so it takes no --disk",
        ));
    }
    let mut wanted = Vec::new();
    for disk in &args.disks {
        let directory = disk.directory()?;
        if wanted.contains(&directory) {
            let message = format!("--disk names {} twice", directory.display());
            return Err(Failure::new(Code::Usage, message));
        }
        wanted.push(directory);
    }
    if has_data(machine, Service::Chunkserver)? {
        let file = machine.config_file(Service::Chunkserver);
        let devices = config::read::<ChunkserverFile>(&file)?.device;
        if wanted.iter().all(|path| devices.iter().any(|device| device.path == *path)) {
            return Ok(Vec::new());
        }
        return Err(Failure::new(
            Code::Conflict,
            "the chunkserver has already started with other disks",
        )
        .hint(format!(
            "omit --disk; to change the disks, edit {} as in docs/guides/disks.md",
            file.display()
        )));
    }
    for directory in &wanted {
        let mut entries = fs::read_dir(directory).into_iter().flatten().flatten();
        if entries.any(|entry| entry.file_name() != "lost+found") {
            return Err(Failure::new(
                Code::Conflict,
                format!("{} is not empty", directory.display()),
            )
            .hint(
                "it may hold the data of another server; move it away, or choose another --disk",
            ));
        }
    }
    Ok(wanted)
}

/// Only a certificate of the same subject and cluster may be replaced.
fn tls_directory(machine: &Machine, pins: &[Vec<u8>]) -> Result<(), Failure> {
    let conflict = |what: &str| {
        Err(Failure::new(Code::Conflict, format!("{} holds {what}", machine.tls.display())).hint(
            "nothing was changed; if this machine no longer needs the directory, move it away",
        ))
    };
    if machine.tls.join("ca-key.pem").exists() {
        return conflict("a certificate authority");
    }
    for role in [Role::Server, Role::Program] {
        let Ok(der) = CertificateDer::from_pem_file(machine.tls.join(key_pair_files(role)[0]))
        else {
            continue;
        };
        let trusted = fs::read(machine.tls.join(CA_FILE)).unwrap_or_default();
        let mut trusted = CertificateDer::pem_slice_iter(&trusted).flatten();
        if !trusted.any(|der| pins.contains(&sha256(&der))) {
            return conflict("a certificate of another cluster");
        }
        match Identity::of_certificate(&der) {
            Ok(old)
                if old.name == machine.member.name && old.role.name() == machine.member.role => {}
            Ok(old) => return conflict(&format!("the certificate of {old}")),
            Err(_) => return conflict("another certificate"),
        }
    }
    Ok(())
}
