//! A zero-copy frame reader: bodies and payloads are slices of the receive buffer.

use std::{io, sync::Arc};

use bytes::{Buf as _, Bytes, BytesMut};
use tidewater_proto::{
    frame::{self, Frame, FrameError},
    header::{HEADER_BYTES, Header},
    link::LinkError,
};
use tokio::io::AsyncRead;

use super::dial::FrameSource;
use crate::{offload::Offload, socket::Reader};

pub(crate) struct FrameReader<R> {
    socket: Reader<R>,
    offload: Arc<Offload>,
    buffer: BytesMut,
    /// The parsed header of a frame whose body or payload is incomplete. Its bytes stay in the buffer, so that the
    /// next buffer is sized for an entire frame.
    header: Option<Header>,
}

impl<R: AsyncRead + Unpin + Send + 'static> FrameReader<R> {
    pub(crate) fn new(socket: Reader<R>, offload: Arc<Offload>) -> Self {
        Self { socket, offload, buffer: BytesMut::new(), header: None }
    }

    /// Decodes and removes the next frame if it is fully buffered.
    fn cut(&mut self) -> Result<Option<Frame>, FrameError> {
        let header = if let Some(header) = self.header {
            header
        } else {
            let Some(bytes) = self.buffer.first_chunk::<HEADER_BYTES>() else {
                return Ok(None);
            };
            *self.header.insert(Header::parse(bytes)?)
        };
        if self.missing() > 0 {
            return Ok(None);
        }
        self.header = None;
        self.buffer.advance(HEADER_BYTES);
        let body = take(&mut self.buffer, header.body_len.get());
        let payload = take(&mut self.buffer, header.payload_len.get());
        frame::decode(&header, body, payload).map(Some)
    }

    /// Returns the bytes needed to complete the header or, once that is parsed, the frame.
    fn missing(&self) -> usize {
        let wanted = self.header.as_ref().map_or(HEADER_BYTES, |header| {
            HEADER_BYTES + header.body_len.get() as usize + header.payload_len.get() as usize
        });
        wanted.saturating_sub(self.buffer.len())
    }
}

impl<R: AsyncRead + Unpin + Send + 'static> FrameSource for FrameReader<R> {
    async fn next(&mut self) -> Result<Option<Frame>, LinkError> {
        loop {
            if let Some(frame) = self.cut()? {
                return Ok(Some(frame));
            }
            let missing = self.missing();
            if self.socket.read(&mut self.buffer, missing, &self.offload).await? == 0 {
                let truncated = LinkError::Io(io::ErrorKind::UnexpectedEof.into());
                return if self.buffer.is_empty() { Ok(None) } else { Err(truncated) };
            }
        }
    }
}

fn take(buffer: &mut BytesMut, len: u32) -> Bytes {
    if len == 0 { Bytes::new() } else { buffer.split_to(len as usize).freeze() }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tidewater_proto::{
        entry::Payload,
        geometry::Extent,
        ids::Position,
        peer::{Refusal, Reply},
    };

    use super::*;

    /// Returns sample reply frames and their encoding.
    fn replies() -> (Vec<Frame>, Vec<u8>) {
        let data = |len: u64| {
            let extent = Extent::new(0, len, 1 << 20).expect("valid");
            Reply::Data(Payload::new(extent, vec![len as u8; len as usize].into()))
        };
        let all = [
            data(4096),
            Reply::Done(Position::default()),
            data(512),
            Reply::Extents(vec![(4096, true), (8192, false)]),
            Reply::Refused(Refusal::Busy),
            data(1 << 20),
            data(4096),
        ];
        let frames: Vec<_> = (1..).zip(all).map(|(id, reply)| Frame::Reply { id, reply }).collect();
        let mut bytes = BytesMut::new();
        for frame in &frames {
            let payload = frame::encode(frame, &mut bytes);
            bytes.extend_from_slice(&payload.unwrap_or_default());
        }
        (frames, bytes.to_vec())
    }

    async fn receive(
        socket: impl AsyncRead + Unpin + Send + 'static,
    ) -> Result<Vec<Frame>, LinkError> {
        let mut reader = FrameReader::new(Reader::new(socket), Arc::default());
        let mut frames = Vec::new();
        while let Some(frame) = reader.next().await? {
            frames.push(frame);
        }
        Ok(frames)
    }

    #[tokio::test]
    async fn frames_are_reassembled_under_any_stream_fragmentation() {
        let (sent, bytes) = replies();
        for piece in [1, 100, 160, 161, 4_300, 1 << 21] {
            let (mut from, to) = tokio::io::duplex(piece);
            let bytes = bytes.clone();
            let sending = async move {
                tokio::io::AsyncWriteExt::write_all(&mut from, &bytes).await.expect("writes");
            };
            let (received, ()) = futures::join!(receive(to), sending);
            assert_eq!(received.expect("frames"), sent, "in pieces of {piece}");
        }
    }

    #[test]
    fn frames_received_together_are_returned_without_copying() {
        let (_, bytes) = replies();
        let frames =
            receive(io::Cursor::new(bytes)).now_or_never().expect("all is there").expect("frames");
        let at = |frame: &Frame| match frame {
            Frame::Reply { reply: Reply::Data(payload), .. } => payload.data.as_ptr() as usize,
            other => panic!("{other:?}"),
        };
        // Between the payloads lie a bodiless `Done` frame and the next reply's header and checksum.
        assert_eq!(at(&frames[2]) - at(&frames[0]), 4096 + 2 * HEADER_BYTES + 8);
    }

    #[test]
    fn a_stream_that_ends_within_a_frame_or_is_damaged_is_an_error() {
        let (_, bytes) = replies();
        for cut in [1, HEADER_BYTES, HEADER_BYTES + 4, bytes.len() - 1] {
            let ended = receive(io::Cursor::new(bytes[..cut].to_vec()))
                .now_or_never()
                .expect("all is there");
            assert!(matches!(ended, Err(LinkError::Io(_))), "after {cut} bytes: {ended:?}");
        }
        let mut damaged = bytes;
        damaged[20] ^= 1;
        let ended = receive(io::Cursor::new(damaged)).now_or_never().expect("all is there");
        assert!(matches!(ended, Err(LinkError::Frame(FrameError::HeaderSum))), "{ended:?}");
    }
}
