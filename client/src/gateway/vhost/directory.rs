//! The names of the sockets, and the request that creates one. The protocol itself cannot name an export.
//!
//! A request is an export's name, sent to the socket `control` and ended by a shutdown. The reply is [`CREATED`],
//! [`UNKNOWN`], or the reason for another failure.

use std::{
    io::{self, Read as _, Write as _},
    net::Shutdown,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    time::Duration,
};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};

const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'@');
const SUFFIX: &str = ".sock";
/// The capacity of `sun_path`, without its terminator.
pub(super) const PATH_BYTES_MAX: usize = 107;
pub(super) const CREATED: &str = "ok";
pub(super) const UNKNOWN: &str = "no such export";

/// The directory in which a gateway has a vhost-user-blk socket for each requested export.
///
/// See [`Gateway::vhost_user`](crate::gateway::Gateway::vhost_user).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VhostUserDirectory(PathBuf);

impl VhostUserDirectory {
    /// Refers to the directory at `path`, which need not exist.
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// Returns the directory's path.
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path of an export's socket.
    ///
    /// # Errors
    ///
    /// Fails if the name is empty, or the path is too long for a socket.
    pub fn socket(&self, export: &str) -> io::Result<PathBuf> {
        let path = self.0.join(format!("{}{SUFFIX}", utf8_percent_encode(export, ESCAPED)));
        let why = if export.is_empty() {
            "the export's name is empty".to_owned()
        } else if path.as_os_str().len() > PATH_BYTES_MAX {
            let path = path.display();
            format!(
                "socket path {path} exceeds {PATH_BYTES_MAX} bytes; shorten the name or the directory"
            )
        } else {
            return Ok(path);
        };
        Err(io::Error::new(io::ErrorKind::InvalidInput, why))
    }

    /// Returns the export whose socket is at `path`, or `None` if `path` is not a socket path of this directory.
    pub fn export(&self, path: &Path) -> Option<String> {
        let real = |path: &Path| path.canonicalize().or_else(|_| std::path::absolute(path)).ok();
        let file = path.file_name()?;
        let name = percent_decode_str(file.to_str()?.strip_suffix(SUFFIX)?).decode_utf8().ok()?;
        let is_own =
            real(path.parent()?)? == real(&self.0)? && self.socket(&name).ok()?.ends_with(file);
        is_own.then(|| name.into_owned())
    }

    /// Asks the gateway to listen on an export's socket, and returns the socket's path. This call blocks, is idempotent,
    /// and does not attach the volume.
    ///
    /// # Errors
    ///
    /// Fails if the gateway does not answer within `timeout`, or cannot create the socket. The error's kind is
    /// `ConnectionRefused` if no gateway uses the directory, and `NotFound` if the gateway has no such export.
    pub fn request(&self, export: &str, timeout: Duration) -> io::Result<PathBuf> {
        let path = self.socket(export)?;
        let mut reply = String::new();
        let mut control =
            UnixStream::connect(self.control()).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => io::Error::new(io::ErrorKind::ConnectionRefused, error),
                _ => error,
            })?;
        control.set_read_timeout(Some(timeout))?;
        control.write_all(export.as_bytes())?;
        control.shutdown(Shutdown::Write)?;
        match control.read_to_string(&mut reply) {
            Ok(0) => Err(io::Error::other("the gateway closed the connection")),
            Ok(_) if reply == CREATED => Ok(path),
            Ok(_) if reply == UNKNOWN => Err(io::Error::new(io::ErrorKind::NotFound, reply)),
            Ok(_) => Err(io::Error::other(reply)),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                Err(io::Error::new(io::ErrorKind::TimedOut, "the gateway did not answer in time"))
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn control(&self) -> PathBuf {
        self.0.join("control")
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_name_has_a_socket_of_its_own_within_the_directory(name in "[a/.%2F,@ é]{1,12}") {
            let directory = VhostUserDirectory::new("/run/x");
            let path = directory.socket(&name).unwrap();
            prop_assert_eq!(path.parent(), Some(directory.path()));
            prop_assert_eq!(directory.export(&path), Some(name));
            prop_assert_eq!(VhostUserDirectory::new("/run/y").export(&path), None);
        }
    }
}
