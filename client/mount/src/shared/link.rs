//! The messages between a shared server and its keeper.
//!
//! On each connection the keeper sends its mounts and [`Message::Synced`], and then the server does the same. The two
//! may be of different releases, so a frame of an unknown kind is skipped.

use std::{
    fs::File,
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::{
        fd::{AsFd as _, BorrowedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use rustix::{
    io::retry_on_intr,
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
        SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
    },
};

/// A frame is its kind, followed by an entry's name and zeroes.
const FRAME_BYTES: usize = 64;
const MOUNT: u8 = 1;
const SYNCED: u8 = 2;
const LEAVING: u8 = 3;
/// A peer that does not read for this long is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) enum Message {
    /// The name of an entry, and its FUSE connection.
    Mount(String, File),
    /// The sender has sent all its mounts, and holds those that it has received.
    Synced,
    /// The server wants to exit. The keeper answers with the same message, and then stays.
    Leaving,
}

pub(super) struct Link(UnixStream);

impl Link {
    /// [`Self::receive`] waits for at most `timeout`.
    pub(super) fn new(stream: UnixStream, timeout: Option<Duration>) -> io::Result<Self> {
        stream.set_read_timeout(timeout)?;
        stream.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self(stream))
    }

    pub(super) fn send_mount(&self, name: &str, connection: &File) {
        self.send(MOUNT, name, &[connection.as_fd()]);
    }

    pub(super) fn send_synced(&self) {
        self.send(SYNCED, "", &[]);
    }

    pub(super) fn send_leaving(&self) {
        self.send(LEAVING, "", &[]);
    }

    /// A failure ends the connection, and the next one repeats everything.
    fn send(&self, kind: u8, name: &str, descriptors: &[BorrowedFd<'_>]) {
        let mut frame = [&[kind][..], name.as_bytes()].concat();
        assert!(frame.len() <= FRAME_BYTES, "the entry's name {name:?} is too long");
        frame.resize(FRAME_BYTES, 0);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !descriptors.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(descriptors));
        }
        let send = || sendmsg(&self.0, &[IoSlice::new(&frame)], &mut control, SendFlags::NOSIGNAL);
        if retry_on_intr(send) != Ok(FRAME_BYTES) {
            drop(self.0.shutdown(std::net::Shutdown::Both));
        }
    }

    /// Returns `None` after the timeout or an unknown frame, and an error once the connection has ended.
    pub(super) fn receive(&self) -> io::Result<Option<Message>> {
        let mut frame = [0; FRAME_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::CMSG_CLOEXEC;
        match recvmsg(&self.0, &mut [IoSliceMut::new(&mut frame)], &mut control, flags) {
            Ok(received) if received.bytes == FRAME_BYTES => {}
            Ok(_) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::INTR) => return Ok(None),
            Err(errno) => return Err(errno.into()),
        }
        let descriptor = control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
            _ => None,
        });
        Ok(match (frame[0], descriptor) {
            (MOUNT, Some(descriptor)) => {
                let name = String::from_utf8_lossy(&frame[1..]).trim_end_matches('\0').to_owned();
                Some(Message::Mount(name, descriptor.into()))
            }
            // The receiver is out of descriptors, so the sender must not rely on it.
            (MOUNT, None) => {
                return Err(io::Error::other("a mount arrived without its connection"));
            }
            (SYNCED, _) => Some(Message::Synced),
            (LEAVING, _) => Some(Message::Leaving),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn messages_arrive_in_order_with_their_descriptors_and_unknown_kinds_are_skipped() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let ours = Link::new(ours, None).unwrap();
        let theirs = Link::new(theirs, None).unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"abc").unwrap();
        ours.send_synced();
        ours.send_mount("mount.1", &file);
        ours.send(200, "", &[]);
        ours.send_leaving();
        drop(ours);
        assert!(matches!(theirs.receive(), Ok(Some(Message::Synced))));
        let Ok(Some(Message::Mount(name, received))) = theirs.receive() else { panic!("no mount") };
        assert_eq!((name.as_str(), received.metadata().unwrap().len()), ("mount.1", 3));
        assert!(matches!(theirs.receive(), Ok(None)));
        assert!(matches!(theirs.receive(), Ok(Some(Message::Leaving))));
        assert!(theirs.receive().is_err());
    }
}
