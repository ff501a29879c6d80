//! Chooses where this process remembers the meta nodes, and keeps an idle process informed of them.

use std::{
    env,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use tidewater_base::file_system::existing;
use tidewater_proto::{
    host_name,
    meta_client::{
        MetaClient,
        store::{self, Directory},
    },
};

/// The state directory of this process's systemd unit, or else that of its user.
pub(crate) fn state_root() -> Option<PathBuf> {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty());
    if let Some(list) = variable("STATE_DIRECTORY") {
        return env::split_paths(&list).next();
    }
    let default = || Some(env::home_dir()?.join(".local/state"));
    Some(variable("XDG_STATE_HOME").map(PathBuf::from).or_else(default)?.join("tidewater"))
}

/// Selects the directory that the user's commands share.
pub(crate) fn remember_for_user() {
    // Under `sudo -E`, root would otherwise create directories that the home's owner cannot use.
    let is_own = |root: &PathBuf| {
        let found = existing(root).and_then(Path::metadata);
        found.is_ok_and(|found| found.uid() == rustix::process::geteuid().as_raw())
    };
    // A home directory may be shared between machines, on which one address can mean different clusters.
    let name = format!("meta-nodes-{}", host_name::current());
    store::install(state_root().filter(is_own).map(|root| Directory::User(root.join(name))));
}

/// Selects a directory that only this server uses.
pub(crate) fn remember_for_server(directory: PathBuf) {
    store::install(Some(Directory::Server(directory)));
}

/// Follows the membership until the current runtime ends. The process's other clients report unusable endpoints.
pub(crate) fn follow(endpoints: &[String]) {
    if let Ok(client) = MetaClient::for_cluster(endpoints) {
        tokio::spawn(client.follow_nodes());
    }
}
