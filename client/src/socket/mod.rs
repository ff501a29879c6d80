//! The halves of a connection to a shard or an NBD client. Each read and write runs on the owner's thread, or on an
//! [I/O thread](crate::offload) while the volume uses them.
//!
//! A half has at most one operation under way and never reads ahead, so the order of bytes and the back-pressure are
//! the same either way.

mod buffer_sizer;
mod lendable;
mod movable;
mod outbox;
mod reader;
#[cfg(test)]
mod tests;

use tidewater_proto::tls::Stream;
use tokio::io::{ReadHalf, WriteHalf};

pub(crate) use self::{
    movable::{Movable, Socket},
    outbox::{Outbox, Writer},
    reader::Reader,
};

/// The read half of a connection.
pub(crate) type StreamReader = Reader<ReadHalf<Stream>>;
/// The write half of a connection.
pub(crate) type StreamWriter = Writer<WriteHalf<Stream>>;

/// Splits a stream over a [`Movable`] socket, which closes once both halves are dropped.
pub(crate) fn split(stream: Stream) -> (StreamReader, StreamWriter) {
    let (read, write) = tokio::io::split(stream);
    (Reader::new(read), Writer::new(write))
}
