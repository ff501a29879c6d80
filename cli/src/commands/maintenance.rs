//! `tidewater cluster backup` and `tidewater cluster set-addresses`.

use std::{
    fs::File,
    io::{self, Write as _},
    path::Path,
    time::Duration,
};

use futures::future::try_join_all;
use serde::Serialize;
use tidewater_base::status_of;
use tidewater_client::Cluster;
use tidewater_proto::rpc;

use super::{Context, HostNames, MetaArg};
use crate::{
    failure::{Code, Failure},
    output::item,
};

/// Timeout for a call to one meta node.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

/// Writes a backup to `path`, which appears only once it is complete and durable.
pub(super) async fn back_up(context: &Context, path: &Path) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        let message = format!("cannot write {}: {error}", path.display());
        if error.kind() == io::ErrorKind::AlreadyExists {
            Failure::new(Code::Conflict, message)
                .hint("choose a new name; backups are never overwritten")
        } else {
            Failure::new(Code::Other, message)
        }
    };
    let directory = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(".".as_ref());
    let mut file = tempfile::NamedTempFile::new_in(directory).map_err(failed)?;
    let backup = context.cluster.back_up_metadata().await?;
    file.write_all(&backup).and_then(|()| file.as_file().sync_all()).map_err(failed)?;
    file.persist_noclobber(path).map_err(|error| failed(error.error))?;
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
    context
        .output
        .one(&BackupView { file: path.display().to_string(), size_bytes: backup.len() as u64 })
}

/// A member and its new address, as `ID=HOST:PORT` or `NAME=HOST:PORT`.
#[derive(Clone, Debug)]
pub(crate) struct MovedNode {
    node: MetaArg,
    address: String,
}

impl std::str::FromStr for MovedNode {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORM: &str = "expected ID=HOST:PORT, such as 1=10.0.0.1:7400 or node1=10.0.0.1:7400";
        let (node, address) =
            text.split_once('=').filter(|(_, address)| address.contains(':')).ok_or(FORM)?;
        let node = node.parse().ok().filter(|node| *node != MetaArg::Id(0)).ok_or(FORM)?;
        Ok(Self { node, address: address.to_owned() })
    }
}

impl MovedNode {
    /// Asks the node itself for the names, because the old addresses may reach no node.
    async fn resolve(self) -> Result<rpc::MetaNode, Failure> {
        let id = if let MetaArg::Id(id) = self.node {
            id
        } else {
            // Reports a node that is down, which would otherwise seem to be an unknown host.
            status_of(&self.address).await?;
            let node = Cluster::builder()
                .endpoints([&self.address])
                .single_node()
                .timeout(NODE_TIMEOUT)
                .build()?;
            self.node.resolve_in(&HostNames::known_to(&node).await)?
        };
        Ok(rpc::MetaNode { id, address: self.address, ..Default::default() })
    }
}

/// Sends the new addresses to every member, until one of them leads and commits the change.
pub(super) async fn set_addresses(context: &Context, moved: Vec<MovedNode>) -> Result<(), Failure> {
    let nodes = try_join_all(moved.into_iter().map(MovedNode::resolve)).await?;
    tidewater_join::set_meta_addresses(nodes, context.timeout).await?;
    context.output.done()
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct BackupView {
    file: String,
    size_bytes: u64,
}

item! {
    "MetadataBackup" for BackupView, |self, sizes|
    name: self.file;
    "FILE" => self.file,
    "SIZE" => sizes.show(self.size_bytes),
}
