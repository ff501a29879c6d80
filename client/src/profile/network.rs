//! Attributes network bytes to a set of processes.
//!
//! A network namespace that only the members use is measured at its interfaces. In any other namespace, only the
//! members' own TCP sockets count, so that the host's traffic is never charged to one program.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    os::unix::fs::MetadataExt as _,
};

use procfs::process::{FDTarget, Process};

use super::{processes::Table, sockets};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Bytes {
    pub(super) received: u64,
    pub(super) sent: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// The inode of a namespace and the name of one of its interfaces.
    Interface(u64, String),
    /// The inode of a socket.
    Socket(u64),
}

/// Cumulative byte counters at one time.
#[derive(Debug, Default)]
pub(super) struct Counters {
    sources: BTreeMap<Source, Bytes>,
    /// Whether some members were measured by their sockets.
    has_sockets: bool,
}

pub(super) fn namespace_of(process: impl std::fmt::Display) -> Option<u64> {
    fs::metadata(format!("/proc/{process}/ns/net")).ok().map(|file| file.ino())
}

impl Counters {
    /// Reads the processes' `/proc` entries one at a time, because keeping them all open could exceed the limit on
    /// file descriptors.
    pub(super) fn read(members: &Table, all: &Table) -> Self {
        let mut namespaces = BTreeMap::<u64, Vec<i32>>::new();
        for &pid in members.keys() {
            if let Some(namespace) = namespace_of(pid) {
                namespaces.entry(namespace).or_default().push(pid);
            }
        }
        let own = namespace_of("thread-self");
        let mut counters = Self::default();
        for (namespace, inside) in namespaces {
            // The sampler's own namespace may be the host's, with users that a pid namespace hides.
            let is_foreign = Some(namespace) != own;
            let is_shared =
                |pid: &i32| !members.contains_key(pid) && namespace_of(pid) == Some(namespace);
            if is_foreign && !all.keys().any(is_shared) {
                counters.read_interfaces(namespace, inside[0]);
            } else if let Err(error) = counters.read_sockets(&inside, is_foreign) {
                tracing::debug!(%error, "cannot read socket counters");
            }
        }
        counters
    }

    fn read_interfaces(&mut self, namespace: u64, pid: i32) {
        let devices = Process::new(pid).and_then(|process| process.dev_status());
        for (name, device) in devices.unwrap_or_default() {
            if name != "lo" {
                let bytes = Bytes { received: device.recv_bytes, sent: device.sent_bytes };
                self.sources.insert(Source::Interface(namespace, name), bytes);
            }
        }
    }

    fn read_sockets(&mut self, inside: &[i32], is_foreign: bool) -> std::io::Result<()> {
        let open = || File::open(format!("/proc/{}/ns/net", inside[0]));
        let all = sockets::counters(is_foreign.then(open).transpose()?.as_ref())?;
        let processes = inside.iter().filter_map(|&pid| Process::new(pid).ok()?.fd().ok());
        for descriptor in processes.flatten().flatten() {
            if let FDTarget::Socket(inode) = descriptor.target {
                self.sources.extend(all.get(&inode).map(|&bytes| (Source::Socket(inode), bytes)));
            }
        }
        self.has_sockets = true;
        Ok(())
    }

    /// The bytes since `before`. A new socket counts in full, and a new interface from now on.
    pub(super) fn since(&self, before: &Self) -> Bytes {
        let mut sum = Bytes::default();
        for (source, now) in &self.sources {
            let is_new_socket = matches!(source, Source::Socket(_)) && before.has_sockets;
            let start = if is_new_socket { Bytes::default() } else { *now };
            let before = before.sources.get(source).copied().unwrap_or(start);
            sum.received += now.received.saturating_sub(before.received);
            sum.sent += now.sent.saturating_sub(before.sent);
        }
        sum
    }
}
