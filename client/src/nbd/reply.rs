//! Replies of the transmission phase, encoded.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use bytes::{BufMut, BytesMut};

use super::wire::{
    ALLOCATION_ID, CHUNK_HEADER_BYTES, CHUNK_MAGIC, Errno, SIMPLE_REPLY_BYTES, SIMPLE_REPLY_MAGIC,
    STATE_HOLE, STATE_ZERO, chunk,
};

/// Longest text in an error chunk.
const TEXT_BYTES_MAX: usize = 512;
/// Maximum number of extents per block status reply. The client queries again for the rest.
pub(crate) const EXTENTS_MAX: usize = 8192;

/// Encodes replies in the format that a client negotiated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replies {
    /// Structured replies were agreed on.
    pub structured: bool,
}

/// An extent in a `base:allocation` block status reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// Length in bytes.
    pub len: u32,
    /// `true` for data, `false` for a hole that reads as zeroes.
    pub data: bool,
}

impl Replies {
    /// Appends the header of a read reply. The caller must send `len` bytes of data next.
    pub fn put_read_header(self, out: &mut BytesMut, cookie: u64, offset: u64, len: u32) {
        if self.structured {
            put_chunk(out, chunk::OFFSET_DATA, cookie, 8 + len);
            out.put_u64(offset);
        } else {
            put_simple(out, cookie, 0);
        }
    }

    /// Appends a success reply without data.
    pub fn put_done(self, out: &mut BytesMut, cookie: u64) {
        if self.structured {
            put_chunk(out, chunk::NONE, cookie, 0);
        } else {
            put_simple(out, cookie, 0);
        }
    }

    /// Appends an error reply. The human-readable `text` is sent only in structured replies.
    pub fn put_error(self, out: &mut BytesMut, cookie: u64, errno: Errno, text: &str) {
        if !self.structured {
            put_simple(out, cookie, errno as u32);
            return;
        }
        let cut = text.floor_char_boundary(TEXT_BYTES_MAX.min(text.len()));
        let text = &text.as_bytes()[..cut];
        put_chunk(out, chunk::ERROR, cookie, 6 + text.len() as u32);
        out.put_u32(errno as u32);
        out.put_u16(text.len() as u16);
        out.put_slice(text);
    }

    /// Appends a block status reply for `len` bytes, merging adjacent runs and truncating at `len`. Appends
    /// an error if there are no runs, because the protocol requires at least one.
    pub fn put_status(self, out: &mut BytesMut, cookie: u64, len: u32, one: bool, runs: &[Run]) {
        let mut merged = merge(len, runs);
        merged.truncate(if one { 1 } else { EXTENTS_MAX });
        if merged.is_empty() {
            self.put_error(out, cookie, Errno::Io, "no extent known");
            return;
        }
        put_chunk(out, chunk::BLOCK_STATUS, cookie, 4 + 8 * merged.len() as u32);
        out.put_u32(ALLOCATION_ID);
        for run in merged {
            out.put_u32(run.len);
            out.put_u32(if run.data { 0 } else { STATE_HOLE | STATE_ZERO });
        }
    }
}

fn merge(len: u32, runs: &[Run]) -> Vec<Run> {
    let mut left = len;
    let mut merged: Vec<Run> = Vec::new();
    for run in runs {
        let take = run.len.min(left);
        left -= take;
        match merged.last_mut() {
            _ if take == 0 => {}
            Some(last) if last.data == run.data => last.len += take,
            Some(_) | None => merged.push(Run { len: take, data: run.data }),
        }
    }
    merged
}

/// Appends the header of a simple reply. `error` is an errno, or 0 for success.
pub fn put_simple(out: &mut BytesMut, cookie: u64, error: u32) {
    out.reserve(SIMPLE_REPLY_BYTES);
    out.put_u32(SIMPLE_REPLY_MAGIC);
    out.put_u32(error);
    out.put_u64(cookie);
}

/// Appends a chunk header. Replies always consist of one chunk, so `FLAG_DONE` is always set.
fn put_chunk(out: &mut BytesMut, kind: u16, cookie: u64, len: u32) {
    out.reserve(CHUNK_HEADER_BYTES + 8);
    out.put_u32(CHUNK_MAGIC);
    out.put_u16(chunk::FLAG_DONE);
    out.put_u16(kind);
    out.put_u64(cookie);
    out.put_u32(len);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_merged_and_cut_to_the_request() {
        let runs = [(10, true), (0, false), (5, true), (7, false), (9, true)]
            .map(|(len, data)| Run { len, data });
        assert_eq!(
            merge(20, &runs),
            vec![Run { len: 15, data: true }, Run { len: 5, data: false }]
        );
    }

    #[test]
    fn an_error_text_is_cut_at_a_character() {
        let mut out = BytesMut::new();
        let text = "é".repeat(400);
        Replies { structured: true }.put_error(&mut out, 1, Errno::Io, &text);
        assert!(std::str::from_utf8(&out[CHUNK_HEADER_BYTES + 6..]).is_ok());
    }
}
