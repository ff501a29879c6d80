//! A blocking NBD client: fixed newstyle, `GO`, simple replies, one request at a time.
//!
//! It exists so that the demo and the tests need no other program.

use std::{
    io::{self, Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use bytes::BufMut as _;

use super::{
    cursor::Cursor,
    request::Header,
    wire::{
        FLAG_FIXED_NEWSTYLE, FLAG_NO_ZEROES, NBD_MAGIC, OPTION_MAGIC, OPTION_REPLY_MAGIC,
        SIMPLE_REPLY_MAGIC, command, info, option, reply,
    },
};

/// Largest option reply that is read; servers send short texts.
const OPTION_REPLY_BYTES_MAX: u32 = 64 << 10;

/// Why an NBD operation failed.
#[derive(Debug, thiserror::Error)]
pub enum NbdError {
    /// The connection failed; the operation may or may not have taken effect.
    #[error("NBD connection: {0}")]
    Io(#[source] io::Error),
    /// The server was silent for the connection's timeout; the operation may or may not have taken effect.
    #[error("the NBD server did not answer in time")]
    TimedOut,
    /// The server does not speak the protocol.
    #[error("NBD server sent {got:#x}, expected {want:#x}")]
    Protocol {
        /// Expected value.
        want: u64,
        /// Received value.
        got: u64,
    },
    /// The server refused the export.
    #[error("NBD server refused the export: option reply {reply:#x}: {text}")]
    Refused {
        /// The reply's type.
        reply: u32,
        /// The server's error message.
        text: String,
    },
    /// The server answered the request with an error.
    #[error("NBD request failed with error {errno}")]
    Failed {
        /// Error number, as in errno.h.
        errno: u32,
    },
}

impl From<io::Error> for NbdError {
    fn from(error: io::Error) -> Self {
        // A blocking socket reports its timeout as EAGAIN.
        if error.kind() == io::ErrorKind::WouldBlock { Self::TimedOut } else { Self::Io(error) }
    }
}

/// One connection to one export.
#[derive(Debug)]
pub struct NbdClient {
    stream: TcpStream,
    size_bytes: u64,
    flags: u16,
    cookie: u64,
}

impl NbdClient {
    /// Connects and selects `export`. `timeout` bounds every later wait for the server as well.
    ///
    /// # Errors
    ///
    /// [`NbdError`].
    pub fn connect(server: SocketAddr, export: &str, timeout: Duration) -> Result<Self, NbdError> {
        let mut stream = TcpStream::connect_timeout(&server, timeout)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        expect(NBD_MAGIC, u64::from_be_bytes(take(&mut stream)?))?;
        expect(OPTION_MAGIC, u64::from_be_bytes(take(&mut stream)?))?;
        let offered =
            u16::from_be_bytes(take(&mut stream)?) & (FLAG_FIXED_NEWSTYLE | FLAG_NO_ZEROES);
        let mut hello = u32::from(offered).to_be_bytes().to_vec();
        hello.put_u64(OPTION_MAGIC);
        hello.put_u32(option::GO);
        hello.put_u32(export.len() as u32 + 6);
        hello.put_u32(export.len() as u32);
        hello.put_slice(export.as_bytes());
        hello.put_u16(0);
        stream.write_all(&hello)?;
        let (size_bytes, flags) = negotiate(&mut stream)?;
        Ok(Self { stream, size_bytes, flags, cookie: 0 })
    }

    /// Size of the export in bytes.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Transmission flags of the export.
    pub fn flags(&self) -> u16 {
        self.flags
    }

    /// Fills `into` with the data at byte `offset`.
    ///
    /// # Errors
    ///
    /// [`NbdError`].
    pub fn read(&mut self, offset: u64, into: &mut [u8]) -> Result<(), NbdError> {
        self.request(command::READ, 0, offset, into.len() as u32, &[])?;
        self.stream.read_exact(into)?;
        Ok(())
    }

    /// Writes `data` at byte `offset`. With `fua`, the data is durable on return.
    ///
    /// # Errors
    ///
    /// [`NbdError`].
    pub fn write(&mut self, offset: u64, data: &[u8], fua: bool) -> Result<(), NbdError> {
        let flags = if fua { command::FLAG_FUA } else { 0 };
        self.request(command::WRITE, flags, offset, data.len() as u32, data)
    }

    /// Makes everything written durable.
    ///
    /// # Errors
    ///
    /// [`NbdError`].
    pub fn flush(&mut self) -> Result<(), NbdError> {
        self.request(command::FLUSH, 0, 0, 0, &[])
    }

    /// Discards `len` bytes at `offset`.
    ///
    /// # Errors
    ///
    /// [`NbdError`].
    pub fn trim(&mut self, offset: u64, len: u32) -> Result<(), NbdError> {
        self.request(command::TRIM, 0, offset, len, &[])
    }

    /// Sends a disconnect request and closes the connection.
    ///
    /// # Errors
    ///
    /// [`NbdError`].
    pub fn disconnect(mut self) -> Result<(), NbdError> {
        let head = self.head(command::DISC, 0, 0, 0);
        self.stream.write_all(&head)?;
        Ok(())
    }

    fn head(&mut self, command: u16, flags: u16, offset: u64, len: u32) -> Vec<u8> {
        self.cookie += 1;
        Header { flags, command, cookie: self.cookie, offset, len }.encode()
    }

    /// Sends a request and reads the head of its reply.
    fn request(
        &mut self,
        command: u16,
        flags: u16,
        offset: u64,
        len: u32,
        data: &[u8],
    ) -> Result<(), NbdError> {
        let mut message = self.head(command, flags, offset, len);
        message.extend_from_slice(data);
        self.stream.write_all(&message)?;
        let magic = u32::from_be_bytes(take(&mut self.stream)?);
        expect(SIMPLE_REPLY_MAGIC.into(), magic.into())?;
        let errno = u32::from_be_bytes(take(&mut self.stream)?);
        expect(self.cookie, u64::from_be_bytes(take(&mut self.stream)?))?;
        if errno == 0 { Ok(()) } else { Err(NbdError::Failed { errno }) }
    }
}

/// Reads option replies up to the acknowledgement; returns the export's size and flags.
fn negotiate(stream: &mut TcpStream) -> Result<(u64, u16), NbdError> {
    let mut export = None;
    loop {
        expect(OPTION_REPLY_MAGIC, u64::from_be_bytes(take(stream)?))?;
        expect(option::GO.into(), u32::from_be_bytes(take(stream)?).into())?;
        let reply = u32::from_be_bytes(take(stream)?);
        let len = u32::from_be_bytes(take(stream)?);
        if len > OPTION_REPLY_BYTES_MAX {
            return Err(NbdError::Protocol {
                want: OPTION_REPLY_BYTES_MAX.into(),
                got: len.into(),
            });
        }
        let mut data = vec![0; len as usize];
        stream.read_exact(&mut data)?;
        match (reply, export, export_info(&data)) {
            (reply::ACK, Some(export), _) => return Ok(export),
            (reply::INFO, _, found) => export = found.or(export),
            (reply, _, _) if reply & reply::FLAG_ERROR != 0 => {
                let text = String::from_utf8_lossy(&data).into_owned();
                return Err(NbdError::Refused { reply, text });
            }
            (reply, _, _) => {
                return Err(NbdError::Protocol { want: reply::INFO.into(), got: reply.into() });
            }
        }
    }
}

fn export_info(data: &[u8]) -> Option<(u64, u16)> {
    let mut cursor = Cursor::new(data);
    (cursor.u16()? == info::EXPORT).then_some((cursor.u64()?, cursor.u16()?))
}

fn take<const N: usize>(stream: &mut TcpStream) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    stream.read_exact(&mut bytes)?;
    Ok(bytes)
}

fn expect(want: u64, got: u64) -> Result<(), NbdError> {
    if want == got { Ok(()) } else { Err(NbdError::Protocol { want, got }) }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_silent_server_is_reported_as_a_timeout() {
        let silent = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = silent.local_addr().expect("bound");
        let result = NbdClient::connect(address, "v", Duration::from_millis(200));
        assert!(matches!(result, Err(NbdError::TimedOut)), "{result:?}");
    }
}
