//! Runs the contract of block devices through libblkio, a front end that shares no code with the gateway.

use std::{
    fs::File,
    future::{pending, ready},
    mem::MaybeUninit,
    os::unix::fs::FileExt as _,
    path::Path,
    sync::Mutex,
    time::Duration,
};

use blkio::{Blkio, Blkioq, MemoryRegion, ReqFlags};
use tokio::{net::UnixListener, task::spawn_blocking};

use super::driver::disk;
use crate::{
    device::{BlockDevice, DeviceInfo, Io, IoDone, MemDevice, Run, contract},
    error::BlockError,
    gateway::{
        GatewayMetrics,
        vhost::{connection::serve, device::MemoryUpdates},
    },
};

const DISK_BYTES: u64 = 8 << 20;

/// Sends each request to the next of several queues, and waits for its completion.
struct Client {
    queues: Mutex<Vec<Blkioq>>,
    region: MemoryRegion,
    /// The file behind `region`.
    buffer: File,
    blkio: Blkio,
}

impl Client {
    fn connect(path: &Path) -> Self {
        let mut blkio = Blkio::new("virtio-blk-vhost-user").unwrap();
        blkio.set_str("path", path.to_str().unwrap()).unwrap();
        blkio.connect().unwrap();
        blkio.set_i32("num-queues", 3).unwrap();
        let queues = Mutex::new(blkio.start().unwrap().queues);
        let region = blkio.alloc_mem_region(DISK_BYTES as usize).unwrap();
        blkio.map_mem_region(&region).unwrap();
        let buffer =
            File::options().read(true).write(true).open(format!("/proc/self/fd/{}", region.fd));
        Self { queues, region, buffer: buffer.unwrap(), blkio }
    }

    #[allow(unsafe_code, reason = "libblkio returns completions in uninitialised memory")]
    fn request(&self, enqueue: impl FnOnce(&mut Blkioq, *mut u8)) {
        let mut queues = self.queues.lock().unwrap();
        let mut done = [MaybeUninit::uninit()];
        queues.rotate_left(1);
        enqueue(&mut queues[0], self.region.addr as *mut u8);
        let count = queues[0].do_io(&mut done, 1, Some(&mut Duration::from_mins(1)), None);
        assert_eq!(count.unwrap(), 1);
        // SAFETY: `do_io` has initialised one completion.
        assert_eq!(unsafe { done[0].assume_init_ref() }.ret, 0);
    }

    fn run(&self, io: Io) -> IoDone {
        let none = ReqFlags::empty();
        match io {
            Io::Read { offset, len } => {
                let mut data = vec![0; len as usize];
                self.request(|queue, buffer| queue.read(offset, buffer, data.len(), 0, none));
                self.buffer.read_exact_at(&mut data, 0).unwrap();
                return IoDone::Data(data.into());
            }
            Io::Write { offset, data, fua } => {
                self.buffer.write_all_at(&data, 0).unwrap();
                let flags = if fua { ReqFlags::FUA } else { none };
                self.request(|queue, buffer| queue.write(offset, buffer, data.len(), 0, flags));
            }
            Io::WriteZeroes { offset, len, discard: true, .. } => {
                self.request(|queue, _| queue.discard(offset, len, 0, none));
            }
            Io::WriteZeroes { offset, len, .. } => {
                self.request(|queue, _| queue.write_zeroes(offset, len, 0, ReqFlags::NO_UNMAP));
            }
            Io::Flush => self.request(|queue, _| queue.flush(0, none)),
            // virtio-blk has neither of these operations.
            Io::Extents { len, .. } => return IoDone::Extents(vec![Run { len, data: true }]),
            Io::CompareWrite { offset, expect, data } => {
                let is_same = self.run(Io::Read { offset, len: 4096 }) == IoDone::Data(expect);
                return if is_same {
                    self.run(Io::Write { offset, data, fua: false })
                } else {
                    IoDone::Differs
                };
            }
        }
        IoDone::Done
    }
}

impl BlockDevice for Client {
    fn info(&self) -> DeviceInfo {
        let size_bytes = self.blkio.get_u64("capacity").unwrap();
        DeviceInfo { size_bytes, read_only: false, fast_zero: true }
    }

    fn submit(&self, io: Io) -> impl Future<Output = Result<IoDone, BlockError>> + Send + 'static {
        ready(io.check(self.info()).map(|()| self.run(io)))
    }
}

#[tokio::test]
async fn libblkio_sees_the_contract_of_a_block_device() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("socket");
    let listener = UnixListener::bind(&path).unwrap();
    let client = spawn_blocking(move || {
        let client = Client::connect(&path);
        assert_eq!(client.info().size_bytes, DISK_BYTES);
        tokio::runtime::Handle::current().block_on(contract::check(&client))
    });
    let socket = listener.accept().await.unwrap().0.into_std().unwrap();
    let disk = disk(MemDevice::new(DISK_BYTES));
    serve(socket.into(), disk, MemoryUpdates::Slots, GatewayMetrics::default(), pending()).await;
    client.await.unwrap().unwrap();
}
