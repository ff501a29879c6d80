//! Keeps the [roster](super::roster) of each export, in a file that outlives the gateway.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    rc::Rc,
};

use tidewater_proto::{checksum, rpc::HandoverStage};

use super::{
    Export,
    connection::STALE,
    peer::Peer,
    roster::{Arrival, Contents, Roster},
};
use crate::{device::LocalBlockDevice, session::boot_id};

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// Without one, a restart forgets the clients.
    directory: Option<PathBuf>,
    /// Whether an exclusive export is limited to one client.
    has_limit: bool,
    rosters: RefCell<BTreeMap<String, Roster>>,
    connections: Cell<u64>,
    /// Whether the last save has failed, which is logged once.
    is_failing: Cell<bool>,
}

/// A client, and the ledger that its connection is entered in.
#[derive(Clone)]
pub(super) struct Visitor {
    pub(super) ledger: Rc<Ledger>,
    pub(super) peer: Peer,
}

/// A connection's place in a roster.
pub(super) struct Ticket {
    export: String,
    id: u64,
    pub(super) arrival: Arrival,
}

impl Ledger {
    pub(super) fn new(directory: Option<PathBuf>, has_limit: bool) -> Self {
        Self { directory, has_limit, ..Self::default() }
    }

    /// Whether the clients are meant to outlive a restart. It holds even if they cannot be recorded: a volume
    /// that stays attached needs an administrator, but one that is released may change behind its client.
    pub(super) fn has_directory(&self) -> bool {
        self.directory.is_some()
    }

    fn path(&self, export: &str) -> Option<PathBuf> {
        Some(
            self.directory
                .as_ref()?
                .join(format!("{:016x}.json", checksum::sum(export.as_bytes()))),
        )
    }

    fn load(&self, export: &str) -> Option<Roster> {
        let (boot, mut roster) = parse(&self.path(export)?)?;
        if boot != boot_id() {
            roster.prune(|peer| !matches!(peer, Peer::Host(_)));
        }
        Some(roster)
    }

    /// The exports that an earlier run left attached exclusively for a recorded client. Without such a record, the
    /// gateway could not tell when to release the volume.
    pub(super) fn left_attached(&self) -> BTreeSet<String> {
        let files = self.directory.iter().flat_map(fs::read_dir).flatten().flatten();
        files
            .filter_map(|file| Some(parse(&file.path())?.1))
            .filter(|roster| roster.is_held && roster.contents.tenure != 0 && roster.has_clients())
            .map(|roster| roster.export)
            .collect()
    }

    fn read<T>(&self, export: &str, read: impl FnOnce(&mut Roster) -> T) -> T {
        let mut rosters = self.rosters.borrow_mut();
        let mut roster = rosters.remove(export).or_else(|| self.load(export)).unwrap_or_default();
        roster.prune(Peer::has_exited);
        let result = read(&mut roster);
        if roster.is_needed() {
            rosters.insert(export.to_owned(), roster);
        }
        result
    }

    pub(super) fn change<T>(&self, export: &str, change: impl FnOnce(&mut Roster) -> T) -> T {
        self.read(export, |roster| {
            let result = change(roster);
            export.clone_into(&mut roster.export);
            let saved = self.path(export).map_or(Ok(()), |path| save(&path, roster));
            let was_failing = self.is_failing.replace(saved.is_err());
            if let Err(error) = saved
                && !was_failing
            {
                let directory = &self.directory;
                tracing::error!(?directory, %error, "cannot record the clients; a restart would forget them");
            }
            result
        })
    }

    /// The contents that the export last had, and whether their attachment may still exist.
    pub(super) fn past(&self, export: &str) -> (Contents, bool) {
        self.read(export, |roster| (roster.contents.clone(), roster.is_held))
    }

    pub(super) fn has_clients(&self, export: &str) -> bool {
        self.read(export, |roster| roster.has_clients())
    }

    pub(super) fn is_vacant(&self, export: &str) -> bool {
        self.read(export, |roster| roster.is_vacant)
    }

    pub(super) fn is_awaited(&self, export: &str) -> bool {
        self.read(export, |roster| roster.is_awaited())
    }

    pub(super) fn awaits_process(&self, export: &str) -> bool {
        self.read(export, |roster| roster.awaits_process())
    }
}

/// Reads a roster, and the id of the boot in which it was saved.
fn parse(path: &Path) -> Option<(Option<String>, Roster)> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

fn save(path: &Path, roster: &Roster) -> io::Result<()> {
    let directory = path.parent().unwrap_or(path).to_path_buf();
    if !roster.is_needed() {
        drop((fs::remove_file(path), fs::remove_dir(directory)));
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(0o700).create(&directory)?;
    let (temporary, path) = (path.with_extension("new"), path.to_path_buf());
    fs::write(&temporary, serde_json::to_vec(&(boot_id(), roster))?)?;
    fs::rename(temporary, &path)?;
    // A remote client outlives a power failure of this machine. The event loop must not wait for the disk.
    let sync = move || [path, directory].map(|path| File::open(path).and_then(|f| f.sync_all()));
    drop(tokio::task::spawn_blocking(sync));
    Ok(())
}

impl Visitor {
    fn is_sole<D: LocalBlockDevice>(&self, export: &Export<D>) -> bool {
        let info = export.info(false);
        self.ledger.has_limit && info.multi_conn && !info.read_only
    }

    /// Whether the client must wait for the leader to rule out that the export's previous client has migrated. An
    /// export that clients may share stays available without a leader, unless a handover is announced.
    pub(super) fn needs_leader<D: LocalBlockDevice>(&self, export: &Export<D>) -> bool {
        let was_left = |r: &mut Roster| r.contents.tenure != 0 && !r.is_vacant && !r.has_clients();
        (self.is_sole(export) || export.handover() == HandoverStage::Announced)
            && self.ledger.read(export.name(), was_left)
    }

    /// Why the client may not use `export` now, if it may not.
    pub(super) fn refusal<D: LocalBlockDevice>(&self, export: &Export<D>) -> Option<String> {
        let (name, requests) = (export.name(), export.counters().requests());
        let is_destination = export.handover() == HandoverStage::Incoming;
        if export.is_moving()
            && !self.ledger.read(name, |r| r.admits(self.peer, requests, is_destination))
        {
            return Some(format!(
                "export {name:?} is being handed over, and admits no other client"
            ));
        }
        let rival = || self.ledger.read(name, |roster| roster.rival(self.peer, requests));
        let rival = self.is_sole(export).then(rival)??;
        Some(format!("export {name:?} is limited to one client, and {rival} is using it"))
    }

    pub(super) fn arrive<D: LocalBlockDevice>(&self, export: &Export<D>) -> Ticket {
        let (name, requests) = (export.name(), export.counters().requests());
        self.enter(name, export.info(false).size_bytes, requests, self.is_sole(export))
    }

    /// The size to report if the client is returning to the export `name` as a stale one.
    pub(super) fn stale_size(&self, name: &str) -> Option<u64> {
        let size = self.ledger.read(name, |r| r.returns_stale(self.peer).then_some(r.size_bytes));
        size.filter(|&size| size != 0)
    }

    /// Enters such a client, which needs no attached volume.
    pub(super) fn arrive_stale(&self, name: &str) -> Option<Ticket> {
        self.stale_size(name).map(|size_bytes| self.enter(name, size_bytes, 0, false))
    }

    fn enter(&self, name: &str, size_bytes: u64, requests: u64, is_sole: bool) -> Ticket {
        let id = self.ledger.connections.get();
        self.ledger.connections.set(id + 1);
        let arrival = self.ledger.change(name, |roster| {
            roster.size_bytes = roster.size_bytes.max(size_bytes);
            roster.arrive(id, self.peer, requests, is_sole)
        });
        if arrival == Arrival::Stale {
            tracing::warn!(export = name, client = %self.peer, "{STALE}");
        }
        Ticket { export: name.to_owned(), id, arrival }
    }

    /// Ends a connection that the client `has_closed`, or that was cut. A connection without a request may be a
    /// query by a similar peer, so it does not settle an earlier one.
    pub(super) fn depart(&self, ticket: &Ticket, has_closed: bool, has_requested: bool) {
        let has_left = has_closed && (has_requested || ticket.arrival == Arrival::New);
        self.ledger.change(&ticket.export, |roster| roster.depart(ticket.id, has_left));
    }
}
