//! Opens and reads the slot files of chunkservers on this machine.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File},
    io,
    os::unix::{
        ffi::OsStrExt as _,
        fs::{FileExt as _, OpenOptionsExt as _},
    },
    path::Path,
    rc::{Rc, Weak},
    sync::{Arc, Mutex, PoisonError},
    thread,
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tidewater_proto::{
    aligned::{ALIGN_BYTES, AlignedBuf},
    locations::SLOTS_FILE,
    rpc,
};
use tokio::sync::{Semaphore, oneshot};

use super::ring::Ring;

/// Set to `0`, this variable sends all of a process's reads through the chunkservers.
const SWITCH: &str = "TIDEWATER_DIRECT_READS";

/// By directory, the turn to open its slot file. The process thus has at most one such thread for each disk.
static TURNS: Mutex<BTreeMap<Bytes, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

fn turns(directory: Bytes) -> Arc<Semaphore> {
    let mut turns = TURNS.lock().unwrap_or_else(PoisonError::into_inner);
    turns.retain(|_, turn| Arc::strong_count(turn) > 1);
    Arc::clone(turns.entry(directory).or_insert_with(|| Arc::new(Semaphore::new(1))))
}

/// The disks of the machine on which a session runs. The session applies the timeouts.
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub))]
pub trait Disks {
    /// Opens a slot file for reading, if it has the expected header.
    fn open(&self, name: rpc::SlotFileName) -> LocalBoxFuture<'_, io::Result<Rc<dyn SlotFile>>>;
}

/// A chunkserver's slot file. Dropping it closes the file.
#[cfg_attr(not(feature = "simulation"), allow(unreachable_pub))]
pub trait SlotFile {
    /// Reads whole blocks into a private buffer.
    fn read(&self, offset: u64, len: usize) -> LocalBoxFuture<'_, io::Result<Bytes>>;
}

/// The real disks, for one session.
#[derive(Default)]
pub(in crate::session) struct HostDisks {
    /// Exists while a file is open, or a read has not returned.
    ring: RefCell<Weak<Ring>>,
}

struct OpenFile {
    file: Rc<File>,
    ring: Rc<Ring>,
}

impl HostDisks {
    pub(in crate::session) fn unless_disabled() -> Option<Rc<dyn Disks>> {
        let is_disabled = std::env::var_os(SWITCH).is_some_and(|value| value == "0");
        if is_disabled { None } else { Some(Rc::new(Self::default())) }
    }

    fn ring(&self) -> io::Result<Rc<Ring>> {
        if let Some(ring) = self.ring.borrow().upgrade() {
            return Ok(ring);
        }
        let ring = Ring::start()?;
        self.ring.replace(Rc::downgrade(&ring));
        Ok(ring)
    }
}

impl Disks for HostDisks {
    fn open(&self, name: rpc::SlotFileName) -> LocalBoxFuture<'_, io::Result<Rc<dyn SlotFile>>> {
        Box::pin(async move {
            let (opened, result) = oneshot::channel();
            let turn = turns(name.directory.clone()).acquire_owned().await;
            // A runtime would wait for its blocking pool at shutdown, and the disk may hang.
            thread::Builder::new().spawn(move || {
                drop(opened.send(open_checked(&name)));
                drop(turn);
            })?;
            let file = Rc::new(result.await.map_err(io::Error::other)??);
            Ok(Rc::new(OpenFile { file, ring: self.ring()? }) as Rc<dyn SlotFile>)
        })
    }
}

/// Opens the file with this process's own rights. In another mount namespace, the path may lead to a different file.
fn open_checked(name: &rpc::SlotFileName) -> io::Result<File> {
    let path = Path::new(OsStr::from_bytes(&name.directory)).join(SLOTS_FILE);
    if !path.is_absolute() || !fs::metadata(&path)?.is_file() {
        return Err(io::Error::other("the path does not name a slot file"));
    }
    let file = File::options().read(true).custom_flags(libc::O_DIRECT).open(path)?;
    let mut found = AlignedBuf::zeroed(ALIGN_BYTES);
    file.read_exact_at(&mut found, 0)?;
    if name.header.is_empty() || !found.starts_with(&name.header) {
        return Err(io::Error::other("the slot file belongs to another store or device"));
    }
    Ok(file)
}

impl SlotFile for OpenFile {
    fn read(&self, offset: u64, len: usize) -> LocalBoxFuture<'_, io::Result<Bytes>> {
        Box::pin(self.ring.read(&self.file, offset, len))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_file_with_the_expected_header_opens() {
        let directory = tempfile::tempdir().unwrap();
        let open = |header: &[u8]| {
            let directory = directory.path().as_os_str().as_bytes().to_vec().into();
            open_checked(&rpc::SlotFileName { directory, header: header.to_vec().into() })
        };
        assert!(open(&[7; 40]).is_err(), "the file is missing");
        fs::write(directory.path().join(SLOTS_FILE), [7; ALIGN_BYTES]).unwrap();
        assert!(open(&[8; 40]).is_err() && open(&[]).is_err());
        let file = open(&[7; 40]).unwrap();
        assert!(file.set_len(0).is_err(), "the file is read-only");
    }
}
