//! Transfers over real sockets while the I/O threads are switched on and off.

use std::{num::NonZeroUsize, time::Duration};

use bytes::{Bytes, BytesMut};
use futures::FutureExt as _;
use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tidewater_proto::{tls::Stream, unix};
use tokio::{
    net::{TcpListener, TcpStream, UnixStream},
    task::yield_now,
    time::timeout,
};

use super::{Movable, Outbox, Socket, StreamReader, StreamWriter, split};
use crate::offload::Offload;

const LIMIT: Duration = Duration::from_mins(1);
/// Several times a socket's buffers, so that writes block.
const TRANSFER_BYTES: usize = 12 << 20;

type Halves = (StreamReader, StreamWriter);

fn halves(socket: impl Socket) -> Halves {
    split(Stream::trusted(Movable::new(socket)))
}

fn unix_pair() -> [Halves; 2] {
    let pair = <[_; 2]>::from(UnixStream::pair().expect("a pair"));
    pair.map(|socket| halves(unix::Stream::new(socket).expect("registers")))
}

async fn tcp_pair() -> [Halves; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let near = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connects");
    [near, listener.accept().await.expect("accepts").0].map(halves)
}

fn offload() -> Offload {
    Offload::new(NonZeroUsize::new(3))
}

fn message_bytes(random: &mut StdRng, left: usize) -> usize {
    let most = if random.random_bool(0.1) { 1 << 20 } else { 5_000 };
    random.random_range(1..=most).min(left)
}

async fn send(mut writer: StreamWriter, mut data: Bytes, offload: &Offload, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut out = Outbox::default();
    while !data.is_empty() || out.bytes() > 0 {
        for _ in 0..random.random_range(1..4) {
            let message = data.split_to(message_bytes(&mut random, data.len()));
            if message.len() < 1_000 {
                out.put(|head| head.extend_from_slice(&message));
            } else {
                out.push(message);
            }
        }
        offload.switch(random.random());
        // A write that is cancelled must neither lose nor repeat bytes.
        let written = match out.write_some(&mut writer, offload).now_or_never() {
            Some(written) => written,
            None if random.random() => out.write_some(&mut writer, offload).await,
            None => Ok(()),
        };
        written.expect("written");
        yield_now().await;
    }
    writer.shutdown().await.expect("closed");
}

async fn receive(mut reader: StreamReader, mut data: Bytes, offload: &Offload, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    let mut buffer = BytesMut::new();
    while !data.is_empty() {
        let expected = data.split_to(message_bytes(&mut random, data.len()));
        while let Some(missing @ 1..) = expected.len().checked_sub(buffer.len()) {
            offload.switch(random.random());
            let read = match reader.read(&mut buffer, missing, offload).now_or_never() {
                Some(read) => read,
                None => reader.read(&mut buffer, missing, offload).await,
            };
            assert!(read.expect("read") > 0, "the stream ended early; seed {seed}");
        }
        assert!(buffer.split_to(expected.len()) == expected, "wrong bytes; seed {seed}");
    }
    assert_eq!((reader.read(&mut buffer, 1, offload).await.expect("read"), buffer.len()), (0, 0));
}

#[tokio::test]
async fn bytes_arrive_once_and_in_order_whichever_thread_moves_them() {
    let mut data = vec![0; TRANSFER_BYTES];
    StdRng::seed_from_u64(0).fill(&mut data[..]);
    let data = Bytes::from(data);
    let offload = offload();
    for seed in 0..4 {
        let ends = if seed % 2 == 0 { unix_pair() } else { tcp_pair().await };
        let [near, far] = ends.map(|(reader, writer)| {
            let sent = send(writer, data.clone(), &offload, seed);
            futures::future::join(sent, receive(reader, data.clone(), &offload, seed + 100))
        });
        let both = timeout(LIMIT, futures::future::join(near, far)).await;
        assert!(both.is_ok(), "a wake-up was lost; seed {seed}");
    }
}

#[tokio::test]
async fn a_blocked_write_continues_after_a_read_has_moved_the_socket() {
    for [(mut reader, mut writer), (mut far, _open)] in [unix_pair(), tcp_pair().await] {
        let mut out = Outbox::default();
        out.push(vec![7; 4 * TRANSFER_BYTES].into());
        // A task of its own, so that nothing but the socket wakes it.
        let writing = tokio::spawn(async move {
            while out.bytes() > 0 {
                out.write_some(&mut writer, &Offload::default()).await.expect("written");
            }
            writer.shutdown().await.expect("closed");
        });
        let offload = offload();
        let mut buffer = BytesMut::new();
        far.read(&mut buffer, 1, &Offload::default()).await.expect("read");
        assert!(reader.read(&mut BytesMut::new(), 1, &offload).now_or_never().is_none());
        let drained = async {
            while far.read(&mut buffer, 1, &offload).await.expect("read") > 0 {
                buffer.clear();
            }
        };
        timeout(LIMIT, drained).await.expect("no wake-up is lost");
        writing.await.expect("no panic");
    }
}

#[tokio::test]
async fn a_lent_read_fills_the_buffer_in_place_and_ends_with_its_owner() {
    let [(mut reader, writer), (mut far_reader, mut far)] = unix_pair();
    let offload = offload();
    let mut out = Outbox::default();
    let mut buffer = BytesMut::with_capacity(1 << 20);
    buffer.extend_from_slice(b"head");
    let start = buffer.as_ptr();
    out.push(Bytes::from_static(b"tail"));
    out.write_some(&mut far, &offload).await.expect("written");
    assert_eq!(reader.read(&mut buffer, 4, &offload).await.expect("read"), 4);
    assert!(reader.was_lent() && buffer.as_ptr() == start && buffer == b"headtail"[..]);

    assert!(reader.read(&mut buffer, 1, &offload).now_or_never().is_none());
    drop((reader, writer));
    let end = timeout(LIMIT, far_reader.read(&mut BytesMut::new(), 1, &offload)).await;
    assert_eq!(end.expect("the socket closes").expect("read"), 0);
}
