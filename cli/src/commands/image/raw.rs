//! Reads and writes raw images. File I/O runs on detached threads, so a stalled pipe or disk cannot block a clean-up.

use std::{
    fs::File,
    io::{self, Read, Seek as _, SeekFrom, Write as _},
    os::unix::fs::FileExt as _,
    path::Path,
    pin::pin,
    thread,
};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use rustix::io::Errno;
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, BlockError, Volume};
use tidewater_proto::geometry::{BLOCK_BYTES, CHUNK_BYTES, SEGMENT_BYTES};
use tokio::sync::{mpsc, oneshot};

use super::{
    CONCURRENCY, GROWTH_CHUNKS, file_failure,
    input::{Input, Source},
};
use crate::failure::Failure;

/// Up to one chunk of an image, padded to whole blocks.
pub(super) struct Piece {
    pub(super) offset: u64,
    pub(super) end: u64,
    pub(super) unpadded_end: u64,
    /// `None` for zeroes.
    pub(super) data: Option<Vec<u8>>,
}

fn is_zero(data: &[u8]) -> bool {
    const ZEROES: &[u8] = &[0; BLOCK_BYTES as usize];
    data.chunks(ZEROES.len()).all(|block| *block == ZEROES[..block.len()])
}

/// Reads a raw image, and skips the holes of a regular file.
pub(super) fn read(Input { head, source, .. }: Input) -> impl Stream<Item = io::Result<Piece>> {
    // A pipe's writer produces the next batch while the previous one is stored.
    let is_stream = matches!(source, Source::Stream(_));
    let (sender, mut receiver) = mpsc::channel(if is_stream { GROWTH_CHUNKS } else { CONCURRENCY });
    thread::spawn(move || {
        let send = |piece| sender.blocking_send(Ok(piece)).is_ok();
        let result = match source {
            Source::File { file, is_regular, .. } => {
                read_pieces(&file, head, is_regular.then_some(&file), send)
            }
            Source::Stream(reader) => read_pieces(reader, head, None, send),
        };
        if let Err(error) = result {
            sender.blocking_send(Err(error)).ok();
        }
    });
    stream::poll_fn(move |context| receiver.poll_recv(context))
}

/// Copies `reader` to the empty file `to`, with holes for zeroes. `unwritable` explains the errors of that file.
pub(super) fn copy_sparse(
    mut reader: impl Read,
    to: &File,
    unwritable: impl Fn(io::Error) -> io::Error,
) -> io::Result<()> {
    let mut data = Vec::with_capacity(CHUNK_BYTES as usize);
    let mut offset = 0;
    while reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut data)? > 0 {
        if !is_zero(&data) {
            to.write_all_at(&data, offset).map_err(&unwritable)?;
        }
        offset += data.len() as u64;
        data.clear();
    }
    to.set_len(offset).map_err(unwritable)
}

/// Reads `head` and then `reader`. `sparse` is the file behind `reader`, if it can have holes.
fn read_pieces(
    mut reader: impl Read,
    mut head: Vec<u8>,
    sparse: Option<&File>,
    send: impl Fn(Piece) -> bool,
) -> io::Result<()> {
    let mut offset = 0;
    loop {
        let mut data = Vec::with_capacity(CHUNK_BYTES as usize);
        data.append(&mut head);
        reader.by_ref().take(CHUNK_BYTES - data.len() as u64).read_to_end(&mut data)?;
        let is_last = data.len() < CHUNK_BYTES as usize;
        let unpadded_end = offset + data.len() as u64;
        data.resize(data.len().next_multiple_of(BLOCK_BYTES as usize), 0);
        let end = offset + data.len() as u64;
        let data = (!is_zero(&data)).then_some(data);
        if !send(Piece { offset, end, unpadded_end, data }) || is_last {
            return Ok(());
        }
        offset = end;
        if let Some(mut file) = sparse {
            match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(end)) {
                Ok(next) => offset = file.seek(SeekFrom::Start(next - next % CHUNK_BYTES))?,
                Err(Errno::NXIO) => return Ok(()),
                // The file system does not report holes.
                Err(_) => {}
            }
        }
    }
}

/// The offset and length of each piece of at most one chunk that `volume` has allocated, ascending.
pub(super) fn allocated(volume: &Volume) -> impl Stream<Item = Result<(u64, u64), BlockError>> {
    let size = volume.info().size_bytes;
    let query = move |mut offset: u64| async move {
        let mut pieces = Vec::new();
        for run in volume.extents(offset..size.min(offset + SEGMENT_BYTES)).await? {
            let end = offset + run.len;
            if run.data {
                let starts = (offset..end).step_by(CHUNK_BYTES as usize);
                pieces.extend(starts.map(|start| (start, CHUNK_BYTES.min(end - start))));
            }
            offset = end;
        }
        Ok::<_, BlockError>(stream::iter(pieces).map(Ok::<_, BlockError>))
    };
    let starts = stream::iter((0..size).step_by(SEGMENT_BYTES as usize));
    starts.map(query).buffered(CONCURRENCY).try_flatten()
}

/// How an export writes to its file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// Only the data, to an empty file.
    Sparse,
    /// Every byte, in order.
    Stream,
    /// Every byte, but the first chunk last. A failed export then leaves no partition table or superblock.
    Device,
}

/// Writes `volume` to `file`.
pub(super) async fn export(
    volume: &Volume,
    (file, path): (&File, &Path),
    layout: Layout,
    watch: &dyn Fn(u64),
) -> Result<(), Failure> {
    let failed = |error| file_failure("write", path, &error);
    let file = file.try_clone().map_err(failed)?;
    let size = volume.info().size_bytes;
    if layout == Layout::Sparse {
        file.set_len(size).map_err(failed)?;
    }
    let (sender, receiver) = mpsc::channel(CONCURRENCY);
    let (done, written) = oneshot::channel();
    thread::spawn(move || done.send(write_pieces(&file, receiver, layout, size)));
    let read = |(offset, len): (u64, u64)| async move {
        volume.read_at(offset, len as u32).await.map(|data| (offset, data))
    };
    let pieces = allocated(volume).map_ok(read).try_buffered(CONCURRENCY);
    // Only this empty piece pads a stream to its full length, so a failed export stays short.
    let mut pieces = pin!(pieces.chain(stream::iter([Ok((size, Bytes::new()))])));
    let mut done_bytes = 0;
    while let Some(piece) = pieces.try_next().await? {
        done_bytes += piece.1.len() as u64;
        if sender.send(piece).await.is_err() {
            break;
        }
        watch(done_bytes);
    }
    drop(sender);
    written.await.expect("the writer does not panic").map_err(failed)
}

fn write_pieces(
    mut file: &File,
    mut pieces: mpsc::Receiver<(u64, Bytes)>,
    layout: Layout,
    size_bytes: u64,
) -> io::Result<()> {
    let zeroes = vec![0; CHUNK_BYTES as usize];
    let mut head = Bytes::new();
    let mut end = 0;
    if layout == Layout::Device {
        end = CHUNK_BYTES.min(size_bytes);
        file.write_all(&zeroes[..end as usize])?;
        file.sync_data()?;
    }
    while let Some((offset, data)) = pieces.blocking_recv() {
        match layout {
            Layout::Sparse if is_zero(&data) => {}
            Layout::Sparse => file.write_all_at(&data, offset)?,
            Layout::Device if offset == 0 => head = data,
            Layout::Device | Layout::Stream => {
                for start in (end..offset).step_by(zeroes.len()) {
                    file.write_all(&zeroes[..CHUNK_BYTES.min(offset - start) as usize])?;
                }
                file.write_all(&data)?;
                end = offset + data.len() as u64;
            }
        }
        if layout == Layout::Device && offset == size_bytes {
            file.sync_data()?;
            file.write_all_at(&head, 0)?;
        }
    }
    Ok(())
}
