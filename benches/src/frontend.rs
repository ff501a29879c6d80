//! One load generator for both of the gateway's protocols. A single thread keeps a job's requests in flight, like fio.

use std::{
    fs::File,
    io::{IoSlice, Read as _, Write as _},
    mem::MaybeUninit,
    os::unix::{fs::FileExt as _, net::UnixStream},
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use blkio::{Blkio, Blkioq, Completion, ReqFlags};
use bytes::{Buf as _, BufMut as _};
use hdrhistogram::Histogram;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use rustix::event::{PollFd, PollFlags, poll};
use tidewater_client::nbd::REQUEST_HEADER_BYTES;

use crate::generator::{Generator, Mix, histogram};

const IO_LIMIT: Duration = Duration::from_mins(1);
const NBD_REQUEST_MAGIC: u32 = 0x2560_9513;
const NBD_REPLY_MAGIC: u32 = 0x6744_6698;
const NBD_CHUNK_MAGIC: u32 = 0x668e_33ef;
/// The flags and the type of a structured reply's only chunk. A data chunk's payload starts with its offset.
const NBD_LAST_EMPTY_CHUNK: u32 = 0x0001_0000;
const NBD_LAST_DATA_CHUNK: u32 = 0x0001_0001;

/// A socket of a gateway.
#[derive(Clone, Debug)]
pub(crate) enum Frontend {
    Nbd { socket: PathBuf, export: &'static str },
    VhostUser(PathBuf),
}

/// A connection with a buffer for each request in flight.
trait Transport {
    fn submit(&mut self, slot: usize, offset: u64, is_read: bool) -> anyhow::Result<()>;

    /// Waits for at least one completion, and appends the finished slots.
    fn reap(&mut self, slots: &mut Vec<usize>) -> anyhow::Result<()>;
}

impl Frontend {
    /// Runs `mix` on the first `span_bytes` for `time`, or for a number of `requests`. Returns the latencies in
    /// microseconds.
    pub(crate) fn saturate(
        &self,
        mix: Mix,
        span_bytes: u64,
        time: Duration,
        requests: u64,
    ) -> anyhow::Result<Histogram<u64>> {
        let mut random = StdRng::seed_from_u64(rand::random());
        let mut buffers = vec![0; mix.depth * mix.block_bytes as usize];
        random.fill(&mut buffers[..]);
        let mut transport: Box<dyn Transport> = match self {
            Self::Nbd { socket, export } => {
                Box::new(Nbd::start(UnixStream::connect(socket)?, export, mix, buffers)?)
            }
            Self::VhostUser(socket) => {
                Box::new(VhostUser::connect(&socket.to_string_lossy(), mix, &buffers)?)
            }
        };
        let generator = Generator::new(mix, 0..span_bytes, None);
        let until = Instant::now() + time;
        let mut issued = vec![None::<Instant>; mix.depth];
        let mut latency_us = histogram();
        let mut free = (0..mix.depth).collect::<Vec<_>>();
        let mut started = 0;
        loop {
            for slot in free.drain(..) {
                let now = Instant::now();
                if let Some(issued) = issued[slot].replace(now) {
                    latency_us.saturating_record((now - issued).as_micros() as u64);
                }
                if now < until && started < requests {
                    let offset = generator.offset(&mut random);
                    transport.submit(slot, offset, random.random_bool(mix.read_ratio))?;
                    started += 1;
                }
            }
            if latency_us.len() == started {
                return Ok(latency_us);
            }
            transport.reap(&mut free)?;
        }
    }
}

/// A read makes the same system calls as in fio with libnbd: one to send, a poll, and four for the structured reply.
struct Nbd {
    socket: UnixStream,
    block_bytes: usize,
    buffers: Vec<u8>,
}

impl Nbd {
    fn start(
        mut socket: UnixStream,
        export: &str,
        mix: Mix,
        buffers: Vec<u8>,
    ) -> anyhow::Result<Self> {
        socket.set_read_timeout(Some(IO_LIMIT))?;
        // The client's flags, `NBD_OPT_STRUCTURED_REPLY` and `NBD_OPT_EXPORT_NAME`. The server sends its greeting, an
        // acknowledgement, and the export's size and flags.
        let option = [
            &b"\0\0\0\x03IHAVEOPT\0\0\0\x08\0\0\0\0IHAVEOPT\0\0\0\x01"[..],
            &(export.len() as u32).to_be_bytes(),
            export.as_bytes(),
        ];
        socket.write_all(&option.concat())?;
        socket.read_exact(&mut [0; 18 + 20 + 10]).context("the gateway refused the export")?;
        Ok(Self { socket, block_bytes: mix.block_bytes as usize, buffers })
    }
}

impl Transport for Nbd {
    fn submit(&mut self, slot: usize, offset: u64, is_read: bool) -> anyhow::Result<()> {
        let command = u32::from(!is_read);
        let len = self.block_bytes;
        let mut header = [0; REQUEST_HEADER_BYTES];
        let mut fields = &mut header[..];
        fields.put_u32(NBD_REQUEST_MAGIC);
        fields.put_u32(command);
        fields.put_u64(slot as u64);
        fields.put_u64(offset);
        fields.put_u32(len as u32);
        let data = if is_read { &[] } else { &self.buffers[slot * len..][..len] };
        let mut parts = &mut [IoSlice::new(&header), IoSlice::new(data)][..];
        while !parts.is_empty() {
            let written = self.socket.write_vectored(parts)?;
            IoSlice::advance_slices(&mut parts, written);
        }
        Ok(())
    }

    fn reap(&mut self, slots: &mut Vec<usize>) -> anyhow::Result<()> {
        let ready =
            poll(&mut [PollFd::new(&self.socket, PollFlags::IN)], Some(&IO_LIMIT.try_into()?))?;
        ensure!(ready > 0, "an NBD request timed out");
        let mut header = [0; 16];
        self.socket.read_exact(&mut header)?;
        let mut fields = &header[..];
        let magic = fields.get_u32();
        let status = fields.get_u32();
        let slot = fields.get_u64() as usize;
        // A chunk's header is longer than a simple reply by the length of its payload.
        if magic == NBD_CHUNK_MAGIC {
            self.socket.read_exact(&mut [0; 4])?;
        }
        match (magic, status) {
            (NBD_CHUNK_MAGIC, NBD_LAST_DATA_CHUNK) => {
                self.socket.read_exact(&mut [0; 8])?;
                self.socket
                    .read_exact(&mut self.buffers[slot * self.block_bytes..][..self.block_bytes])?;
            }
            (NBD_CHUNK_MAGIC, NBD_LAST_EMPTY_CHUNK) | (NBD_REPLY_MAGIC, 0) => {}
            _ => bail!("an NBD request failed with status {status:#x}"),
        }
        slots.push(slot);
        Ok(())
    }
}

/// Like a guest, this waits for interrupts instead of polling.
pub(crate) struct VhostUser {
    queue: Blkioq,
    block_bytes: usize,
    /// The address of the shared buffers.
    buffers: usize,
    completions: Vec<MaybeUninit<Completion>>,
    _device: Blkio,
}

impl VhostUser {
    pub(crate) fn connect(socket: &str, mix: Mix, contents: &[u8]) -> anyhow::Result<Self> {
        let mut device = Blkio::new("virtio-blk-vhost-user")?;
        device.set_str("path", socket)?;
        device.connect().with_context(|| format!("cannot connect to {socket}"))?;
        let queue = device.start()?.queues.pop().context("the device has no queue")?;
        let region = device.alloc_mem_region(contents.len())?;
        device.map_mem_region(&region)?;
        File::options()
            .write(true)
            .open(format!("/proc/self/fd/{}", region.fd))?
            .write_all_at(contents, 0)?;
        let completions = (0..mix.depth).map(|_| MaybeUninit::uninit()).collect();
        Ok(Self {
            queue,
            block_bytes: mix.block_bytes as usize,
            buffers: region.addr,
            completions,
            _device: device,
        })
    }
}

impl Transport for VhostUser {
    fn submit(&mut self, slot: usize, offset: u64, is_read: bool) -> anyhow::Result<()> {
        let buffer = (self.buffers + slot * self.block_bytes) as *mut u8;
        let len = self.block_bytes;
        if is_read {
            self.queue.read(offset, buffer, len, slot, ReqFlags::empty());
        } else {
            self.queue.write(offset, buffer, len, slot, ReqFlags::empty());
        }
        Ok(())
    }

    #[allow(unsafe_code, reason = "libblkio returns completions in uninitialised memory")]
    fn reap(&mut self, slots: &mut Vec<usize>) -> anyhow::Result<()> {
        let count = self.queue.do_io(&mut self.completions, 1, Some(&mut { IO_LIMIT }), None)?;
        for completion in &self.completions[..count] {
            // SAFETY: `do_io` has initialised the first `count` completions.
            let Completion { user_data, ret, .. } = unsafe { completion.assume_init_ref() };
            ensure!(*ret == 0, "a vhost-user request failed with error {}", -ret);
            slots.push(*user_data);
        }
        Ok(())
    }
}
