//! Translates NBD commands into an export's operations, and their results into NBD's terms.

use std::rc::Rc;

use bytes::Bytes;

use crate::{
    device::{Io, LocalBlockDevice, Run},
    error::{BlockError, Kind},
    gateway::exports::Export,
    nbd::{self, Command, Errno, Request},
};

/// The data for the reply to a successful command.
pub(super) enum Answer {
    Data { offset: u64, data: Bytes },
    Done,
    Status { len: u32, one: bool, runs: Vec<nbd::Run> },
}

pub(super) struct Finished {
    pub(super) cookie: u64,
    pub(super) cost_bytes: u32,
    pub(super) result: Result<Answer, BlockError>,
}

pub(super) async fn execute<D: LocalBlockDevice>(
    export: Rc<Export<D>>,
    request: Request,
) -> Finished {
    let Request { cookie, cost_bytes, command } = request;
    let done = |()| Answer::Done;
    let result = match command {
        Command::Read { offset, len } => {
            export.read(offset, len.into()).await.map(|data| Answer::Data { offset, data })
        }
        Command::Write { offset, data, fua } => export.write(offset, data, fua).await.map(done),
        Command::Flush => export.device().submit(Io::Flush).await.map(|_| Answer::Done),
        // Box the rare commands to keep the future small for reads and writes.
        Command::Trim { offset, len, fua } => {
            Box::pin(export.trim(offset, len.into(), fua)).await.map(done)
        }
        Command::WriteZeroes { offset, len, no_hole: true, fua } => {
            Box::pin(export.fill(offset, len.into(), fua)).await.map(done)
        }
        Command::WriteZeroes { offset, len, no_hole: false, fua } => {
            Box::pin(export.zero(offset, len.into(), fua)).await.map(done)
        }
        Command::BlockStatus { offset, len, one } => {
            let runs = Box::pin(export.extents(offset, len.into())).await;
            let run = |run: Run| nbd::Run {
                len: u32::try_from(run.len).unwrap_or(u32::MAX),
                data: run.data,
            };
            runs.map(|runs| Answer::Status { len, one, runs: runs.into_iter().map(run).collect() })
        }
        // Caching is only a hint, and the gateway has no cache.
        Command::Cache { .. } => Ok(Answer::Done),
    };
    Finished { cookie, cost_bytes, result }
}

/// Maps a device error to an NBD error number.
pub(super) fn errno(error: &BlockError) -> Errno {
    match error.kind {
        Kind::Fenced | Kind::Closed | Kind::NoVolume | Kind::Forked => Errno::Shutdown,
        Kind::NoSpace => Errno::NoSpc,
        Kind::Unaligned | Kind::OutOfRange | Kind::Refused => Errno::Inval,
        Kind::ReadOnly => Errno::Perm,
        Kind::TimedOut
        | Kind::Busy
        | Kind::Contended
        | Kind::SourceActive
        | Kind::Corrupt
        | Kind::Lost
        | Kind::Forgotten
        | Kind::File(_)
        | Kind::Injected => Errno::Io,
    }
}
