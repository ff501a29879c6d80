//! Exchanges vhost-user messages without ever blocking, because other exports share the event loop.
//!
//! A message has a header of three words (type, flags and payload size), a payload, and up to eight descriptors. All
//! numbers are in the host's byte order.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
    task::{Context, Poll, ready},
};

use bytes::Buf as _;
use rustix::{
    io::Errno,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    },
};
use tokio::io::unix::AsyncFd;

use super::{fault::Fault, sys};

/// Message types.
pub(super) mod kind {
    pub(crate) const GET_FEATURES: u32 = 1;
    pub(crate) const SET_FEATURES: u32 = 2;
    pub(crate) const SET_OWNER: u32 = 3;
    pub(crate) const RESET_OWNER: u32 = 4;
    pub(crate) const SET_MEM_TABLE: u32 = 5;
    pub(crate) const SET_LOG_BASE: u32 = 6;
    pub(crate) const SET_LOG_FD: u32 = 7;
    pub(crate) const SET_VRING_NUM: u32 = 8;
    pub(crate) const SET_VRING_ADDR: u32 = 9;
    pub(crate) const SET_VRING_BASE: u32 = 10;
    pub(crate) const GET_VRING_BASE: u32 = 11;
    pub(crate) const SET_VRING_KICK: u32 = 12;
    pub(crate) const SET_VRING_CALL: u32 = 13;
    pub(crate) const SET_VRING_ERR: u32 = 14;
    pub(crate) const GET_PROTOCOL_FEATURES: u32 = 15;
    pub(crate) const SET_PROTOCOL_FEATURES: u32 = 16;
    pub(crate) const GET_QUEUE_NUM: u32 = 17;
    pub(crate) const SET_VRING_ENABLE: u32 = 18;
    pub(crate) const SET_BACKEND_REQ_FD: u32 = 21;
    pub(crate) const GET_CONFIG: u32 = 24;
    pub(crate) const GET_INFLIGHT_FD: u32 = 31;
    pub(crate) const SET_INFLIGHT_FD: u32 = 32;
    pub(crate) const GET_MAX_MEM_SLOTS: u32 = 36;
    pub(crate) const ADD_MEM_REG: u32 = 37;
    pub(crate) const REM_MEM_REG: u32 = 38;
    pub(crate) const SET_STATUS: u32 = 39;
    pub(crate) const GET_STATUS: u32 = 40;
    /// Sent by the back end, on the channel from [`SET_BACKEND_REQ_FD`].
    pub(crate) const CONFIG_CHANGE: u32 = 2;
}

const VERSION: u32 = 1;
const VERSION_MASK: u32 = 3;
const REPLY: u32 = 1 << 2;
pub(super) const NEEDS_REPLY: u32 = 1 << 3;

const HEADER_BYTES: usize = 12;
const PAYLOAD_BYTES_MAX: usize = 4096;
const FILES_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) kind: u32,
    /// Without the version.
    pub(super) flags: u32,
    pub(super) payload: Vec<u8>,
    pub(super) files: Vec<OwnedFd>,
}

impl Message {
    pub(super) fn reply(kind: u32, payload: impl Into<Vec<u8>>) -> Self {
        Self { kind, flags: REPLY, payload: payload.into(), files: Vec::new() }
    }

    /// Fails if the socket is full. A peer that awaits each reply never fills its socket.
    pub(super) fn send(&self, socket: impl AsFd) -> io::Result<()> {
        let header = [self.kind, self.flags | VERSION, self.payload.len() as u32];
        let bytes = [header.map(u32::to_ne_bytes).as_flattened(), &self.payload].concat();
        let files: Vec<_> = self.files.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(&files));
        }
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        let sent = sendmsg(socket, &[IoSlice::new(&bytes)], &mut control, flags)?;
        if sent == bytes.len() { Ok(()) } else { Err(io::ErrorKind::WriteZero.into()) }
    }
}

/// A connection, and the part of its next message that has arrived.
pub(super) struct Socket {
    pub(super) file: AsyncFd<OwnedFd>,
    bytes: Vec<u8>,
    files: Vec<OwnedFd>,
}

impl Socket {
    pub(super) fn new(file: OwnedFd) -> io::Result<Self> {
        Ok(Self { file: sys::watch(file)?, bytes: Vec::new(), files: Vec::new() })
    }

    pub(super) fn poll_receive(&mut self, cx: &mut Context<'_>) -> Poll<Result<Message, Fault>> {
        loop {
            // Reading beyond this message would take the descriptors of the next.
            let mut missing = HEADER_BYTES.saturating_sub(self.bytes.len());
            if missing == 0 {
                let mut rest = &self.bytes[..];
                let [kind, flags, size] = [(); 3].map(|()| rest.get_u32_ne());
                if flags & VERSION_MASK != VERSION || size as usize > PAYLOAD_BYTES_MAX {
                    return Poll::Ready(Err(Fault::Message("bad version or size")));
                }
                missing = size as usize - rest.len();
                if missing == 0 {
                    let payload = rest.to_vec();
                    let files = std::mem::take(&mut self.files);
                    self.bytes.clear();
                    let flags = flags & !VERSION_MASK;
                    return Poll::Ready(Ok(Message { kind, flags, payload, files }));
                }
            }
            ready!(self.poll_read(cx, missing))?;
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, most: usize) -> Poll<Result<(), Fault>> {
        let mut readiness = ready!(self.file.poll_read_ready(cx))?;
        let mut buffer = vec![0; most];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        match recvmsg(&self.file, &mut [IoSliceMut::new(&mut buffer)], &mut control, flags) {
            Ok(received) if received.bytes > 0 => self.bytes.extend(&buffer[..received.bytes]),
            Ok(_) => return Poll::Ready(Err(Fault::Io(io::ErrorKind::UnexpectedEof.into()))),
            Err(Errno::AGAIN) => readiness.clear_ready(),
            Err(errno) => return Poll::Ready(Err(errno.into())),
        }
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(files) = message {
                self.files.extend(files);
            }
        }
        let is_bounded = self.files.len() <= FILES_MAX;
        Poll::Ready(if is_bounded { Ok(()) } else { Err(Fault::Message("too many descriptors")) })
    }
}
