//! The servers' disks as a session sees them. Each read becomes an [`Output`].

use std::{io, rc::Rc};

use bytes::Bytes;
use futures::future::{LocalBoxFuture, ready};
use futures_channel::oneshot;
use tidewater_client::simulation::{Disks, SlotFile};
use tidewater_proto::rpc;

use crate::machines::{Machine, Output};

tokio::task_local! {
    /// The number of the workload's request that a session's task serves.
    pub(crate) static CURRENT_RUN: u64;
}

pub(crate) struct DiskRead {
    pub(super) run: u64,
    pub(super) file: rpc::SlotFileName,
    pub(super) offset: u64,
    pub(super) len: usize,
    pub(super) done: oneshot::Sender<Bytes>,
}

struct OpenFile {
    machine: Machine,
    name: rpc::SlotFileName,
}

impl Disks for Machine {
    fn open(&self, name: rpc::SlotFileName) -> LocalBoxFuture<'_, io::Result<Rc<dyn SlotFile>>> {
        let file: Rc<dyn SlotFile> = Rc::new(OpenFile { machine: self.clone(), name });
        Box::pin(ready(Ok(file)))
    }
}

impl SlotFile for OpenFile {
    fn read(&self, offset: u64, len: usize) -> LocalBoxFuture<'_, io::Result<Bytes>> {
        let (done, data) = oneshot::channel();
        let read = DiskRead { run: CURRENT_RUN.get(), file: self.name.clone(), offset, len, done };
        self.machine.emit(Output::DiskRead(read));
        Box::pin(async move { data.await.map_err(io::Error::other) })
    }
}
