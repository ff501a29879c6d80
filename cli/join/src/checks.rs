//! Finds what would make a set-up or a join fail or do harm, before it changes anything.

use std::{
    fs,
    net::{IpAddr, SocketAddr, TcpListener},
    path::Path,
};

use rustix::fs::Access;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tidewater_base::{
    config::{self, MetaFile},
    failure::{Code, Failure},
    file_system::{check_on_disk, existing},
};
use tidewater_proto::{
    file_system::CopyOnWrite,
    host_name::{CONFIG_VARIABLE, SYSTEM_CONFIG},
    tls::{CA_FILE, Identity, Role, key_pair_files},
};

use super::{
    disks::{Layout, tools},
    files::Account,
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

/// Refuses a user other than root on a machine with the package. That user's servers would take the host's name in the
/// cluster, and so block the command as root.
pub(super) fn caller(args: &MachineArgs) -> Result<(), Failure> {
    let is_deliberate = args.config_dir.is_some()
        || args.start.is_some()
        || std::env::var_os(CONFIG_VARIABLE).is_some_and(|path| !path.is_empty());
    let has_package = Path::new(SYSTEM_CONFIG).join("chunkserver.toml").exists();
    if rustix::process::geteuid().is_root() || is_deliberate || !has_package {
        return Ok(());
    }
    Err(Failure::new(Code::Usage, "only root can set up the package's servers")
        .hint("nothing was changed; run this command as root, or add --start foreground to run servers of your own"))
}

/// Checks the options, and returns what they do to the disks. A repeated command may have other options.
pub(super) fn options(
    machine: &Machine,
    args: &MachineArgs,
    start: Start,
    is_finished: bool,
) -> Result<Layout, Failure> {
    if let Some(address) = args.address {
        own_address(address)?;
    }
    let layout = Layout::plan(machine, args, is_finished)?;
    let owner = machine.owner.as_ref();
    let is_unit = start == Start::Systemd && machine.is_packaged();
    if machine.member.runs(Service::Chunkserver) {
        layout.check_directories(machine, is_unit)?;
    }
    if machine.member.runs(Service::Meta) {
        data_directory(&machine.data_directory(Service::Meta)?, owner, is_unit)?;
    }
    if !is_finished {
        usable(&machine.tls, owner, false)?;
    }
    Ok(layout)
}

/// Checks that a server of `owner` can keep data in `directory`. `is_unit` is set if the package's unit runs it.
pub(super) fn data_directory(
    directory: &Path,
    owner: Option<&Account>,
    is_unit: bool,
) -> Result<(), Failure> {
    check_on_disk(directory)?;
    if let Some(kind) = existing(directory).ok().and_then(CopyOnWrite::of) {
        eprintln!("warning: {}: {}", directory.display(), kind.advice());
    }
    usable(directory, owner, is_unit)
}

/// Checks that the caller can create `directory`, and that `owner` can then reach it.
pub(super) fn usable(
    directory: &Path,
    owner: Option<&Account>,
    is_unit: bool,
) -> Result<(), Failure> {
    let refused = |reason: String| {
        Failure::new(Code::Usage, format!("cannot use {}: {reason}", directory.display()))
    };
    if let Some(top) = CLOSED_TO_UNITS.into_iter().find(|top| is_unit && directory.starts_with(top))
    {
        return Err(refused(format!("the services may not write to {top}"))
            .hint("choose a directory under /srv, /mnt or /var/lib"));
    }
    let nearest = |path| existing(path).map_err(|error| refused(error.to_string()));
    let writable = nearest(directory)?;
    if let Err(error) = rustix::fs::access(writable, Access::WRITE_OK | Access::EXEC_OK) {
        return Err(refused(format!("cannot write to {}: {error}", writable.display()))
            .hint("run this command as root, and check that the file system is writable"));
    }
    // The directory itself will be given to the owner.
    let above = nearest(directory.parent().unwrap_or(directory))?;
    match owner {
        Some(owner) if !can_enter(owner, above) => {
            let closed = above.ancestors().take_while(|path| !can_enter(owner, path));
            let closed = closed.last().unwrap_or(above).display();
            Err(refused(format!("the server's user {} cannot enter {closed}", owner.name))
                .hint(format!("run `chmod o+x {closed}`, or choose another directory")))
        }
        _ => Ok(()),
    }
}

/// Asks the kernel as that user, which also applies access control lists and supplementary groups.
fn can_enter(user: &Account, directory: &Path) -> bool {
    let ids = [format!("--reuid={}", user.uid), format!("--regid={}", user.gid)];
    // A user who is only a number has no groups to look up.
    ["--init-groups", "--clear-groups"].iter().any(|groups| {
        tools::run("setpriv", &[&ids[0], &ids[1], groups, &"test", &"-x", &directory]).is_ok()
    })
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
