//! The options that `tidewater setup` and `tidewater join` share.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use tidewater_base::{
    config::TopologyFile,
    failure::{Code, Failure},
};

use super::{
    disks::{DiskArg, JournalArg},
    progress::Admission,
    services::Start,
    settings::{PACKAGED_ENDPOINT, meta_address},
};

/// The limit of Linux, and of a certificate's common name.
const NAME_BYTES_MAX: usize = 64;

#[derive(Debug, clap::Args)]
pub(super) struct MachineArgs {
    /// Blank block device or mounted directory for volume data; TIER is nvme, ssd or hdd (repeatable; default: use --data-dir)
    #[arg(long = "disk", alias = "disks", value_name = "DISK[:TIER]", value_delimiter = ',')]
    pub(super) disks: Vec<DiskArg>,
    /// The --disk for the journal and the catalog, or `system` (default: the fastest flash disk, unless --data-dir is given)
    #[arg(long, value_name = "DISK")]
    pub(super) journal: Option<JournalArg>,
    /// Name of this host in the cluster (default: the name in the token, or the host name)
    #[arg(long, conflicts_with = "host")]
    pub(super) name: Option<String>,
    /// Directory for the configuration and TLS files (default `TIDEWATER_CONFIG_DIR`, /etc/tidewater for root, or ~/.config/tidewater)
    #[arg(long, value_name = "DIR")]
    pub(super) config_dir: Option<PathBuf>,
    /// Parent of the servers' data directories (default /var/lib/tidewater for root, or ~/.local/share/tidewater)
    #[arg(long, value_name = "DIR")]
    pub(super) data_dir: Option<PathBuf>,
    /// User who owns the key and the data (default tidewater for a server or viewer in /etc/tidewater, or you)
    #[arg(long)]
    pub(super) user: Option<String>,
    /// IP address at which other machines reach this one (default: its only one, or that on the route to the cluster)
    #[arg(long, value_name = "IP")]
    pub(super) address: Option<IpAddr>,
    /// Address of the meta node (default port 7400 of --address)
    #[arg(long, value_name = "ADDRESS")]
    pub(super) meta_listen: Option<SocketAddr>,
    /// Addresses of the chunkserver's shards (default: one shard per core, from port 7411 of --address)
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(super) shard_listen: Vec<SocketAddr>,
    /// Serve metrics on ports 7490 to 7492 of --address, without authentication; after `setup`, joining hosts do so too
    #[arg(long)]
    pub(super) expose_metrics: bool,
    /// How to start the servers (default systemd if it runs and has the package's units, or foreground)
    #[arg(long, value_enum, value_name = "HOW")]
    pub(super) start: Option<Start>,
    #[command(flatten)]
    pub(super) topology: TopologyFile,
}

impl MachineArgs {
    /// The host's name. Its certificates bear the name that an `earlier` run chose, so that one stays.
    pub(super) fn host_name(&self, earlier: Option<&Admission>) -> Result<String, Failure> {
        let label = Some(&self.topology.host).filter(|label| !label.is_empty());
        let name = match (self.name.as_ref().or(label), earlier) {
            (Some(given), Some(earlier)) if *given != earlier.name => {
                let message = format!("this host is already named {}", earlier.name);
                return Err(Failure::new(Code::Conflict, message).hint("omit --name"));
            }
            (_, Some(earlier)) => earlier.name.clone(),
            (Some(given), None) => given.clone(),
            (None, None) => tidewater_proto::host_name::of_kernel(),
        };
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        if !is_valid {
            return Err(Failure::new(Code::Usage, format!("invalid host name {name:?}"))
                .hint("give --name up to 64 letters, digits, dots, hyphens and underscores"));
        }
        if earlier.is_none() && name.trim_start_matches(['s', 'S', 'm', 'M']).parse::<u64>().is_ok()
        {
            eprintln!(
                "warning: the name {name} reads as a server's id, so only the `tidewater host` commands will take it for this host"
            );
        }
        Ok(name)
    }

    /// Refuses to move a meta node whose address the cluster may have recorded.
    pub(super) fn check_same_address(
        &self,
        meta_file: &Path,
        earlier: &Admission,
    ) -> Result<(), Failure> {
        let written = meta_address(meta_file).ok().filter(|text| text != PACKAGED_ENDPOINT);
        let written = written.and_then(|text| text.parse::<SocketAddr>().ok());
        let ip = written.map_or(earlier.address, |written| written.ip());
        let is_other_ip =
            |given: IpAddr| !given.is_unspecified() && given != ip && given != earlier.address;
        let is_other_port = |given: u16| written.is_some_and(|written| written.port() != given);
        let moves = self.address.is_some_and(is_other_ip)
            || self
                .meta_listen
                .is_some_and(|given| is_other_ip(given.ip()) || is_other_port(given.port()));
        if !moves {
            return Ok(());
        }
        let shown = written.map_or_else(|| ip.to_string(), |written| written.to_string());
        Err(Failure::new(Code::Conflict, format!("this host already has the address {shown}"))
            .hint("omit --address and --meta-listen; `tidewater join --address IP` moves a host that is set up"))
    }
}
