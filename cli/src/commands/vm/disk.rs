//! `tidewater vm disk`: disk definitions for libvirt and QEMU.

use std::{path::PathBuf, process::Command};

use quick_xml::escape::escape;
use serde::Serialize;
use tidewater_client::gateway::VhostUserDirectory;
use tidewater_proto::{rpc, shell::quoted};

use crate::{
    commands::{Context, volume},
    failure::{Code, Failure},
    output::{Format, item, line},
};

/// The gateway's default `io-timeout`. [`WRAPPER`] sets the same delay.
const RECONNECT_SECONDS: u32 = 600;
/// The first libvirt that passes a disk's `<reconnect>` to QEMU.
const RECONNECT_SINCE: Version = (9, 2);
/// The emulator that adds the delay for an older libvirt. It is installed beside this binary.
const WRAPPER: &str = "tidewater-qemu";
/// The first QEMU whose sockets have `reconnect-ms`. It deprecates `reconnect`.
const MILLISECONDS_SINCE: Version = (9, 2);

/// Major and minor version of libvirt or QEMU.
type Version = (u32, u32);

#[derive(Debug, clap::Args)]
pub(crate) struct DiskArgs {
    /// Volumes in the order of the guest's disks; VOLUME@SNAPSHOT gives a read-only disk
    #[arg(required = true, value_name = "VOLUME")]
    volumes: Vec<String>,
    /// What to print
    #[arg(long, value_enum, default_value_t = Syntax::Libvirt)]
    format: Syntax,
    /// How the guest reaches the gateway
    #[arg(long, value_enum, default_value_t = Protocol::Nbd)]
    protocol: Protocol,
    /// For NBD, the gateway's Unix socket, or HOST:PORT of a gateway without TLS
    #[arg(long, default_value = super::PACKAGED_SOCKET, value_parser = parse_gateway)]
    gateway: Gateway,
    /// For vhost-user, the gateway's directory of sockets
    #[arg(long, value_name = "DIR", default_value = super::PACKAGED_DIRECTORY, value_parser = parse_directory)]
    vhost_user_dir: PathBuf,
    /// Device name of the first disk, from vda to vdz
    #[arg(long, default_value = "vda", value_parser = parse_target)]
    target: char,
    /// The oldest libvirt that will run the guest (default: this machine's, or else 9.0)
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    libvirt: Option<Version>,
    /// For vhost-user, the QEMU that will get the options (default: this machine's, or else 7.2)
    #[arg(long, value_name = "VERSION", value_parser = parse_version)]
    qemu: Option<Version>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Protocol {
    /// Works with any guest, and can pause it at an error
    Nbd,
    /// Needs less CPU time; the guest must share its memory with the gateway
    #[value(alias = "vhost-user-blk", alias = "vhost")]
    VhostUser,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Syntax {
    /// Elements for the devices of a libvirt domain
    #[value(alias = "xml")]
    Libvirt,
    /// QEMU options, quoted for a shell
    Qemu,
}

#[derive(Clone, Debug)]
enum Gateway {
    Unix(String),
    Tcp { host: String, port: u16 },
}

fn parse_gateway(text: &str) -> Result<Gateway, &'static str> {
    if text.starts_with('/') {
        return Ok(Gateway::Unix(text.to_owned()));
    }
    let tcp = text.trim_start_matches("nbd://").rsplit_once(':').and_then(|(host, port)| {
        let host = host.trim_matches(['[', ']']).to_owned();
        let port = port.parse().ok()?;
        (!host.is_empty() && !host.contains('/')).then_some(Gateway::Tcp { host, port })
    });
    tcp.ok_or("expected an absolute path or HOST:PORT")
}

fn parse_directory(text: &str) -> Result<PathBuf, &'static str> {
    text.starts_with('/').then(|| text.into()).ok_or("expected an absolute path")
}

/// Returns the letter of a virtio disk.
fn parse_target(text: &str) -> Result<char, &'static str> {
    let letter = text.trim_start_matches("/dev/").strip_prefix("vd").and_then(|s| s.parse().ok());
    letter.filter(char::is_ascii_lowercase).ok_or("expected a name from vda to vdz")
}

fn parse_version(text: &str) -> Result<Version, &'static str> {
    let mut numbers = text.trim().split('.').map(|number| number.parse().ok());
    let major = numbers.next().flatten();
    let minor = numbers.next().unwrap_or(Some(0));
    major.zip(minor).ok_or("expected a version such as 9.0")
}

fn installed(program: &str) -> Option<Version> {
    let printed = Command::new(program).arg("--version").output().ok()?.stdout;
    String::from_utf8_lossy(&printed).split_whitespace().find_map(|word| parse_version(word).ok())
}

pub(crate) async fn run(context: &Context, args: DiskArgs) -> Result<(), Failure> {
    let is_nbd = args.protocol == Protocol::Nbd;
    let has_reconnect =
        !is_nbd || args.libvirt.or_else(|| installed("virsh")) >= Some(RECONNECT_SINCE);
    let emulators = [&format!("qemu-system-{}", std::env::consts::ARCH), "/usr/libexec/qemu-kvm"];
    let has_milliseconds = !is_nbd
        && args.qemu.or_else(|| emulators.into_iter().find_map(installed))
            >= Some(MILLISECONDS_SINCE);
    let directory = VhostUserDirectory::new(args.vhost_user_dir);
    let wrapper = std::env::current_exe().map_err(anyhow::Error::from)?.with_file_name(WRAPPER);
    let emulator = (!has_reconnect).then(|| wrapper.display().to_string());
    let mut letters = args.target..='z';
    let mut views = Vec::<DiskView>::new();
    for volume in args.volumes {
        let invalid =
            |why: &str| Failure::new(Code::Usage, format!("cannot add {volume:?}: {why}"));
        if views.iter().any(|view| view.disk.volume == volume) {
            return Err(invalid("it is named twice"));
        }
        let letter = letters.next().ok_or_else(|| invalid("the last device name is vdz"))?;
        let read_only = is_snapshot(context, &volume).await?;
        let disk = Disk { volume: volume.clone(), target: format!("vd{letter}"), read_only };
        let (xml, qemu_arguments) = if is_nbd {
            (disk.xml(&args.gateway, has_reconnect), disk.qemu_arguments(&args.gateway))
        } else {
            let path = directory.socket(&volume).map_err(|error| invalid(&error.to_string()))?;
            let path = path.to_string_lossy();
            (disk.vhost_user_xml(&path), disk.vhost_user_arguments(&path, has_milliseconds))
        };
        views.push(DiskView { disk, emulator: emulator.clone(), xml, qemu_arguments });
    }
    if !is_nbd && context.output.format == Format::Table {
        let setting = match args.format {
            Syntax::Libvirt => {
                "<memoryBacking><source type='memfd'/><access mode='shared'/></memoryBacking>"
            }
            Syntax::Qemu => {
                "-object memory-backend-memfd,id=ram,size=SIZE,share=on -machine memory-backend=ram"
            }
        };
        eprintln!("note: the guest must share its memory with the gateway: {setting}");
    }
    match args.format {
        _ if context.output.format != Format::Table => context.output.list(&views),
        Syntax::Libvirt => {
            if let Some(emulator) = emulator {
                line(&format!("<emulator>{}</emulator>", escape(emulator)))?;
            }
            views.iter().try_for_each(|view| line(&view.xml))
        }
        Syntax::Qemu => {
            let words = views.iter().flat_map(|view| &view.qemu_arguments);
            line(&words.map(|word| quoted(word)).collect::<Vec<_>>().join(" "))
        }
    }
}

/// Resolves `name` as a gateway does: as a volume, or else as a snapshot.
async fn is_snapshot(context: &Context, name: &str) -> Result<bool, Failure> {
    match (volume::get(context, name).await, name.rsplit_once('@')) {
        (Err(Failure { code: Code::NotFound, .. }), Some((volume, snapshot))) => {
            let request = rpc::ListSnapshotsRequest { volume: volume.to_owned() };
            let all = context.cluster.list_snapshots(request).await?.snapshots;
            if all.iter().any(|found| found.volume == volume && found.name == snapshot) {
                return Ok(true);
            }
            Err(Failure::new(Code::NotFound, format!("snapshot {name:?} does not exist")))
        }
        (found, _) => found.map(|_| false),
    }
}

/// Both NBD definitions pause the guest at an I/O error, so that a fenced guest stops serving, and an outage longer than
/// the reconnect delay does not turn its file systems read-only.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Disk {
    volume: String,
    target: String,
    read_only: bool,
}

impl Disk {
    /// `virsh edit` rejects `<reconnect>` if libvirt does not support it. With `<shareable/>`, a migration that
    /// copies storage skips the disk. The gateway still admits only one guest.
    fn xml(&self, gateway: &Gateway, has_reconnect: bool) -> String {
        let host = match gateway {
            Gateway::Unix(path) => format!("transport='unix' socket='{}'", escape(path)),
            Gateway::Tcp { host, port } => format!("name='{}' port='{port}'", escape(host)),
        };
        let reconnect = format!("\n    <reconnect delay='{RECONNECT_SECONDS}'/>");
        format!(
            "<disk type='network' device='disk'>
  <driver name='qemu' type='raw' cache='none' discard='unmap' error_policy='stop'/>
  <source protocol='nbd' name='{name}'>
    <host {host}/>{reconnect}
  </source>
  <target dev='{target}' bus='virtio'/>
  {access}
</disk>",
            name = escape(&self.volume),
            reconnect = if has_reconnect { &reconnect } else { "" },
            target = self.target,
            access = if self.read_only { "<readonly/>" } else { "<shareable/>" },
        )
    }

    fn qemu_arguments(&self, gateway: &Gateway) -> [String; 4] {
        let value = |text: &str| text.replace(',', ",,");
        let server = match gateway {
            Gateway::Unix(path) => format!("unix,server.path={}", value(path)),
            Gateway::Tcp { host, port } => {
                format!("inet,server.host={},server.port={port},server.keep-alive=on", value(host))
            }
        };
        let node = &self.target;
        let export = value(&self.volume);
        let access = if self.read_only { "read-only=on" } else { "discard=unmap" };
        [
            "-blockdev".to_owned(),
            format!(
                "driver=nbd,node-name={node},server.type={server},export={export},\
                 reconnect-delay={RECONNECT_SECONDS},{access}"
            ),
            "-device".to_owned(),
            format!("virtio-blk-pci,drive={node},werror=stop,rerror=stop"),
        ]
    }

    /// libvirt rejects `<readonly/>` on such a disk. The device itself reports that a snapshot is read-only.
    fn vhost_user_xml(&self, path: &str) -> String {
        format!(
            "<disk type='vhostuser' device='disk'>
  <driver name='qemu' type='raw'/>
  <source type='unix' path='{}'>
    <reconnect enabled='yes' timeout='1'/>
  </source>
  <target dev='{}' bus='virtio'/>
</disk>",
            escape(path),
            self.target,
        )
    }

    fn vhost_user_arguments(&self, path: &str, has_milliseconds: bool) -> [String; 4] {
        let id = &self.target;
        let path = path.replace(',', ",,");
        let reconnect = if has_milliseconds { "reconnect-ms=1000" } else { "reconnect=1" };
        [
            "-chardev".to_owned(),
            format!("socket,id={id},path={path},{reconnect}"),
            "-device".to_owned(),
            format!("vhost-user-blk-pci,chardev={id}"),
        ]
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DiskView {
    #[serde(flatten)]
    disk: Disk,
    /// The emulator that `xml` needs in order to reconnect.
    emulator: Option<String>,
    xml: String,
    qemu_arguments: [String; 4],
}

item! {
    "VmDisk" for DiskView, |self, _|
    name: self.disk.target;
    "TARGET" => self.disk.target,
    "VOLUME" => self.disk.volume,
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::{super::hook::sources, *};

    proptest! {
        #[test]
        fn the_hook_reads_back_any_volume_name(volume in "[ -~é]{1,40}", read_only: bool, has_reconnect: bool) {
            let disk = Disk { volume, target: "vda".to_owned(), read_only };
            let xml = disk.xml(&Gateway::Unix(disk.volume.clone()), has_reconnect);
            let domain = format!("<domain><devices>{xml}</devices></domain>");
            let names: Vec<_> = sources(&domain).unwrap().into_iter().map(|s| s.name).collect();
            prop_assert_eq!(names, [disk.volume]);
        }
    }
}
