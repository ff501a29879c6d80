//! Encoding, decoding and validation of NBD transmission requests.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use bytes::{BufMut as _, Bytes};

use super::{
    cursor::Cursor,
    export::ExportInfo,
    wire::{
        BLOCK_BYTES_MIN, Errno, PAYLOAD_BYTES_MAX, REQUEST_HEADER_BYTES, REQUEST_MAGIC, command,
    },
};

/// A request that passed every check that can be made without the device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// Client-chosen request id, echoed in the reply.
    pub cookie: u64,
    /// Memory reserved for the payload or reply. Release it with [`finish`](super::session::Session::finish).
    pub cost_bytes: u32,
    /// The command to execute.
    pub command: Command,
}

/// An NBD command. Ranges are non-empty and lie within the export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Read a range.
    Read {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes, at most [`PAYLOAD_BYTES_MAX`].
        len: u32,
    },
    /// Write data.
    Write {
        /// Start offset in bytes.
        offset: u64,
        /// Data to write, at most [`PAYLOAD_BYTES_MAX`] bytes.
        data: Bytes,
        /// Force unit access: make the change durable before replying.
        fua: bool,
    },
    /// Make all completed writes durable.
    Flush,
    /// Discard a range that the client no longer needs.
    Trim {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// Force unit access: make the change durable before replying.
        fua: bool,
    },
    /// Fill a range with zeroes.
    WriteZeroes {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// Keep the space allocated.
        no_hole: bool,
        /// Force unit access: make the change durable before replying.
        fua: bool,
    },
    /// Query which parts of a range are allocated.
    BlockStatus {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u32,
        /// Only the first extent is wanted.
        one: bool,
    },
    /// The range will be read soon.
    Cache {
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u32,
    },
}

/// A request's header, as sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    pub(crate) flags: u16,
    pub(crate) command: u16,
    pub(crate) cookie: u64,
    pub(crate) offset: u64,
    pub(crate) len: u32,
}

/// The negotiated settings against which requests are validated.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Terms<'a> {
    pub(crate) export: &'a ExportInfo,
    pub(crate) structured: bool,
    pub(crate) allocation: bool,
    pub(crate) strict: bool,
}

impl Header {
    /// Decodes a header. Returns `None` on a bad magic number, which means that framing is lost.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(bytes);
        if cursor.u32()? != REQUEST_MAGIC {
            return None;
        }
        Some(Self {
            flags: cursor.u16()?,
            command: cursor.u16()?,
            cookie: cursor.u64()?,
            offset: cursor.u64()?,
            len: cursor.u32()?,
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(REQUEST_HEADER_BYTES);
        out.put_u32(REQUEST_MAGIC);
        out.put_u16(self.flags);
        out.put_u16(self.command);
        out.put_u64(self.cookie);
        out.put_u64(self.offset);
        out.put_u32(self.len);
        out
    }

    /// Whether the protocol defines the command.
    pub fn is_known(&self) -> bool {
        self.command <= command::BLOCK_STATUS
    }

    /// Whether the client is closing the connection. This request has no reply.
    pub fn is_disconnect(&self) -> bool {
        self.command == command::DISC
    }

    /// Returns the length of the payload that follows the header.
    pub fn payload_bytes(&self) -> u32 {
        if self.command == command::WRITE { self.len } else { 0 }
    }

    /// Bytes the request may hold in memory.
    pub(crate) fn cost_bytes(&self) -> u32 {
        match self.command {
            command::READ | command::WRITE => self.len,
            _ => 0,
        }
    }

    fn is_write(&self) -> bool {
        matches!(self.command, command::WRITE | command::TRIM | command::WRITE_ZEROES)
    }

    fn flags_allowed(&self, terms: &Terms<'_>) -> u16 {
        command::FLAG_FUA
            | match self.command {
                command::READ if terms.structured => command::FLAG_DF,
                command::WRITE_ZEROES => command::FLAG_NO_HOLE | command::FLAG_FAST_ZERO,
                command::BLOCK_STATUS => command::FLAG_REQ_ONE,
                _ => 0,
            }
    }

    /// All checks that need no device, in the order in which the protocol names its errors.
    pub(crate) fn check(&self, terms: &Terms<'_>) -> Result<(), Errno> {
        if !self.is_known() || self.is_disconnect() || self.flags & !self.flags_allowed(terms) != 0
        {
            return Err(Errno::Inval);
        }
        if self.command == command::FLUSH {
            let plain = self.offset == 0 && self.len == 0;
            return if plain { Ok(()) } else { Err(Errno::Inval) };
        }
        if self.is_write() && terms.export.read_only {
            return Err(Errno::Perm);
        }
        if self.command == command::BLOCK_STATUS && !terms.allocation {
            return Err(Errno::Inval);
        }
        self.check_range(terms)
    }

    fn check_range(&self, terms: &Terms<'_>) -> Result<(), Errno> {
        let end = self.offset.checked_add(u64::from(self.len));
        if end.is_none_or(|end| end > terms.export.size_bytes) {
            let grows = matches!(self.command, command::WRITE | command::WRITE_ZEROES);
            return Err(if grows { Errno::NoSpc } else { Errno::Inval });
        }
        let aligned = self.offset.is_multiple_of(u64::from(BLOCK_BYTES_MIN))
            && self.len.is_multiple_of(BLOCK_BYTES_MIN);
        let too_long = self.cost_bytes() > PAYLOAD_BYTES_MAX;
        if self.len == 0 || too_long || (terms.strict && !aligned) {
            return Err(Errno::Inval);
        }
        let fast = self.flags & command::FLAG_FAST_ZERO != 0;
        // `NO_HOLE` requires writing explicit zeroes, which is never fast.
        let is_fast = terms.export.fast_zero && aligned && self.flags & command::FLAG_NO_HOLE == 0;
        if self.command == command::WRITE_ZEROES && fast && !is_fast {
            return Err(Errno::NotSup);
        }
        Ok(())
    }

    /// Builds the request from a header and its payload. The command must be known, and not a disconnect.
    pub fn into_request(self, data: Bytes) -> Request {
        let Self { flags, offset, len, .. } = self;
        let fua = flags & command::FLAG_FUA != 0;
        let command = match self.command {
            command::READ => Command::Read { offset, len },
            command::WRITE => Command::Write { offset, data, fua },
            command::TRIM => Command::Trim { offset, len, fua },
            command::CACHE => Command::Cache { offset, len },
            command::WRITE_ZEROES => {
                let no_hole = flags & command::FLAG_NO_HOLE != 0;
                Command::WriteZeroes { offset, len, no_hole, fua }
            }
            command::BLOCK_STATUS => {
                Command::BlockStatus { offset, len, one: flags & command::FLAG_REQ_ONE != 0 }
            }
            _ => Command::Flush,
        };
        Request { cookie: self.cookie, cost_bytes: self.cost_bytes(), command }
    }
}
