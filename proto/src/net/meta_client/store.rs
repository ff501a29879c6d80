//! The directories in which processes remember the meta nodes. A process works without them.
//!
//! Each file has one value per line, and is replaced atomically:
//!
//! | file | contents |
//! | --- | --- |
//! | `address-HOST:PORT` | the id of the cluster that was last found at this address |
//! | `members-ID` | the addresses of that cluster's meta nodes |
//! | `former-ID` | for a server, the addresses of removed members |
//! | `configured` | for a server, the addresses with which it was started |

use std::{
    collections::BTreeSet,
    env,
    fs::{DirBuilder, File, Permissions},
    io::{self, Read as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::{Mutex, PoisonError},
};

use rustix::fs::{Mode, OFlags};

pub use super::memory::finish_saving;
use super::{
    endpoint,
    known::Known,
    membership::{ADDRESSES_MAX, is_valid_id},
};
use crate::atomic_file::{self, Options, Temporary};

/// The directory that all processes of a host share, if it exists. Through it, rarely run commands learn the current
/// meta nodes from the host's services.
pub const HOST_DIRECTORY: &str = "/var/lib/tidewater-meta-nodes";
/// Environment variable that replaces the host's and the user's directory. If it is empty, neither is used.
pub const DIR_VARIABLE: &str = "TIDEWATER_META_NODES_DIR";
const CONFIGURED: &str = "configured";
const FILE_BYTES_MAX: u64 = 32 << 10;

static OWN: Mutex<Option<Directory>> = Mutex::new(None);

/// A place for remembered meta nodes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Directory {
    /// Belongs to one server. The server stays with its cluster even if another cluster reuses a removed member's address.
    Server(PathBuf),
    /// Shared by a user's commands, which may address different clusters.
    User(PathBuf),
    /// Shared by all users.
    Host(PathBuf),
}

/// Sets the directory that this process uses besides the host's. Call it before creating clients.
pub fn install(directory: Option<Directory>) {
    *OWN.lock().unwrap_or_else(PoisonError::into_inner) = directory;
}

/// A process's directories, the most specific one first.
pub(super) struct Store(Vec<Directory>);

impl Store {
    pub(super) fn of_process() -> Self {
        let mut own = OWN.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let host = match env::var_os(DIR_VARIABLE) {
            Some(path) => {
                own.take_if(|own| matches!(own, Directory::User(_)));
                (!path.is_empty()).then(|| PathBuf::from(path))
            }
            None => Some(PathBuf::from(HOST_DIRECTORY)).filter(|path| path.is_dir()),
        };
        Self(own.into_iter().chain(host.map(Directory::Host)).collect())
    }

    pub(super) fn load(&self, configured: &[String]) -> Known {
        let found = self.0.iter().find_map(|from| Some((from, from.cluster_at(configured)?)));
        let Some((source, cluster)) = found else { return Known::default() };
        let mut members = Vec::new();
        // Any of the lists may be the newest. The host's usually is, so its nodes are tried first.
        for directory in self.0.iter().rev() {
            for address in directory.read(&format!("members-{cluster}")) {
                if endpoint(&address).is_ok() && !members.contains(&address) {
                    members.push(address);
                }
            }
        }
        Known {
            members,
            former: source.read(&format!("former-{cluster}")),
            // An operator who has changed the configured addresses may want the server to use another cluster.
            is_settled: matches!(source, Directory::Server(_))
                && source.read(CONFIGURED) == configured,
            cluster: Some(cluster),
        }
    }

    /// Updates every directory that the process may write.
    pub(super) fn save(&self, configured: &[String], known: &Known) -> io::Result<()> {
        use io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
        let mut result = Ok(());
        for directory in &self.0 {
            if let Err(error) = directory.save(configured, known)
                && !matches!(error.kind(), PermissionDenied | ReadOnlyFilesystem)
            {
                result = Err(io::Error::other(format!("{}: {error}", directory.path().display())));
            }
        }
        result
    }
}

fn address_file(address: &str) -> String {
    format!("address-{}", address.replace('/', "%2F"))
}

impl Directory {
    fn path(&self) -> &Path {
        let (Self::Server(path) | Self::User(path) | Self::Host(path)) = self;
        path
    }

    /// The id of the cluster last found at `addresses`. Returns `None` if they led to different clusters, because a
    /// guess could be wrong.
    fn cluster_at(&self, addresses: &[String]) -> Option<String> {
        let ids = addresses.iter().flat_map(|address| self.read(&address_file(address)));
        let mut ids: BTreeSet<_> = ids.filter(|id| is_valid_id(id)).collect();
        ids.pop_first().filter(|_| ids.is_empty())
    }

    fn save(&self, configured: &[String], known: &Known) -> io::Result<()> {
        let Some(cluster) = &known.cluster else { return Ok(()) };
        DirBuilder::new().recursive(true).mode(0o700).create(self.path())?;
        // Write the member list before the address files that refer to it, in case the process is killed in between.
        self.write(&format!("members-{cluster}"), &known.members)?;
        for address in configured.iter().chain(&known.members) {
            let name = address_file(address);
            // Another process may have found a new cluster at a removed member's address.
            if !known.former.contains(address) || self.read(&name).is_empty() {
                self.write(&name, std::slice::from_ref(cluster))?;
            }
        }
        if matches!(self, Self::Server(_)) {
            self.write(&format!("former-{cluster}"), &known.former)?;
            self.write(CONFIGURED, configured)?;
        }
        Ok(())
    }

    /// A missing or unreadable file has no lines.
    fn read(&self, name: &str) -> Vec<String> {
        // Neither follow links nor block: root may be reading a directory in which the service account could place a
        // symlink or a pipe.
        let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let Ok(file) = rustix::fs::open(self.path().join(name), flags, Mode::empty()) else {
            return Vec::new();
        };
        let text = io::read_to_string(File::from(file).take(FILE_BYTES_MAX)).unwrap_or_default();
        text.split_whitespace().take(ADDRESSES_MAX).map(str::to_owned).collect()
    }

    fn write(&self, name: &str, lines: &[String]) -> io::Result<()> {
        if self.read(name) == lines {
            return Ok(());
        }
        let mode = if matches!(self, Self::Host(_)) { 0o644 } else { 0o600 };
        let prepare = &|file: &File| {
            // Overrides the umask. Some file systems have no permissions.
            file.set_permissions(Permissions::from_mode(mode)).ok();
            Ok(())
        };
        let options = Options { temporary: Temporary::Random, mode, prepare, sync: true };
        atomic_file::replace(&self.path().join(name), lines.join("\n") + "\n", options)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use proptest::prelude::*;

    use super::*;

    fn list(addresses: &str) -> Vec<String> {
        addresses.split(' ').map(str::to_owned).collect()
    }

    /// Runs a process that sees each of the `memberships` of `cluster` in turn.
    fn run(store: &Store, configured: &str, cluster: &str, memberships: &[&str]) {
        let configured = list(configured);
        let mut known = store.load(&configured);
        for members in memberships {
            known.leader_answered(cluster, list(members));
            store.save(&configured, &known).expect("saved");
        }
    }

    /// The stores of a server and of a command on one host.
    fn host(root: &Path) -> [Store; 2] {
        [Directory::Server(root.join("server")), Directory::User(root.join("user"))]
            .map(|own| Store(vec![own, Directory::Host(root.join("host"))]))
    }

    #[test]
    fn a_command_finds_the_members_that_a_server_has_learned() {
        let root = tempfile::tempdir().expect("a directory");
        let [server, command] = host(root.path());
        run(&command, "alias:1", "x", &["a:1"]);
        run(&server, "a:1", "x", &["a:1 b:1", "c:1"]);
        assert_eq!(command.load(&list("alias:1")).members, list("c:1 a:1"));
        assert_eq!(command.load(&list("b:1")).members, list("c:1 a:1"));
        assert_eq!(command.load(&list("d:1")), Known::default());
    }

    #[test]
    fn a_reused_address_moves_commands_but_not_servers() {
        let root = tempfile::tempdir().expect("a directory");
        let [server, command] = host(root.path());
        run(&server, "a:1", "x", &["a:1", "b:1"]);
        run(&command, "a:1", "y", &["a:1"]);
        run(&server, "a:1", "x", &["c:1"]);
        assert!(!server.load(&list("a:1")).trusts("a:1"));
        assert!(server.load(&list("a:1 d:1")).trusts("a:1"), "the configuration has changed");

        fs::remove_dir_all(root.path().join("user")).expect("removed");
        assert_eq!(command.load(&list("a:1")).cluster.as_deref(), Some("y"));
        assert_eq!(command.load(&list("a:1 b:1")), Known::default());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn corrupt_files_are_ignored_and_replaced(
            name in "address-a:1|members-x|former-x|configured",
            bytes in prop_oneof![any::<Vec<u8>>(), "[ -~\n]{0,20}".prop_map(String::into_bytes)],
        ) {
            let root = tempfile::tempdir().expect("a directory");
            let store = Store(vec![Directory::Server(root.path().to_owned())]);
            run(&store, "a:1", "x", &["b:1"]);
            fs::write(root.path().join(name), bytes).expect("written");
            let known = store.load(&list("a:1"));
            prop_assert!(known.members.iter().all(|address| endpoint(address).is_ok()));
            run(&store, "a:1", "x", &["b:1"]);
            prop_assert_eq!(store.load(&list("a:1")).members, list("b:1"));
        }
    }
}
