//! The file from which a redirector starts while the meta nodes are down.

use std::{collections::BTreeSet, fs, io, net::SocketAddr, path::Path};

use tidewater_proto::atomic_file::{self, Options};
use tokio::task::spawn_blocking;

const REQUIRES_TLS: &str = "requires-tls";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Saved {
    pub(super) requires_tls: bool,
    pub(super) gates: BTreeSet<SocketAddr>,
}

impl Saved {
    /// A missing or damaged file is not an error, because the leader provides the same information.
    pub(super) fn load(path: &Path) -> Self {
        let text = fs::read_to_string(path).unwrap_or_default();
        let (gates, others): (Vec<_>, Vec<_>) =
            text.lines().map(str::parse::<SocketAddr>).partition(Result::is_ok);
        // Any line that is not an address counts as `REQUIRES_TLS`, so that a damaged file cannot permit plaintext.
        Self { requires_tls: !others.is_empty(), gates: gates.into_iter().flatten().collect() }
    }

    pub(super) async fn save(&self, path: &Path) -> io::Result<()> {
        let marker = self.requires_tls.then(|| format!("{REQUIRES_TLS}\n"));
        let gates = self.gates.iter().map(|gate| format!("{gate}\n"));
        let text: String = marker.into_iter().chain(gates).collect();
        let path = path.to_owned();
        spawn_blocking(move || atomic_file::replace(&path, text, Options::default())).await?
    }
}
