//! Splits a byte stream into PDUs. Large data segments are read directly into the buffer that is written to the volume.

use bytes::{Buf as _, BufMut as _, BytesMut, buf::Limit};

use super::{
    Violation,
    parameters::LOGIN_SEGMENT_BYTES,
    pdu::{DIGEST_BYTES, Digests, HEADER_BYTES, Header, Pdu, digest, padding},
};

/// The size of an ordinary socket read, which is large so that one call can receive many small PDUs.
const STAGE_BYTES: usize = 64 << 10;
/// The size of a socket read after a large data segment. It is small because another large segment probably follows,
/// and any part of that segment in the staging buffer must be copied.
const PEEK_BYTES: usize = 4 << 10;

/// The received bytes that have not been returned as PDUs.
pub(crate) struct Inbox {
    staged: BytesMut,
    /// The PDU whose data or digest is incomplete.
    partial: Option<Pdu>,
    was_direct: bool,
    digests: Digests,
    segment_bytes_max: usize,
}

impl Inbox {
    pub(crate) fn new() -> Self {
        Self {
            staged: BytesMut::new(),
            partial: None,
            was_direct: false,
            digests: Digests::default(),
            segment_bytes_max: LOGIN_SEGMENT_BYTES,
        }
    }

    /// Applies the result of a login to the following PDUs.
    pub(crate) fn configure(&mut self, digests: Digests, segment_bytes_max: usize) {
        self.digests = digests;
        self.segment_bytes_max = segment_bytes_max;
    }

    /// Returns the buffer for the next read. Call [`Self::next`] until it returns `None` first.
    pub(crate) fn space(&mut self) -> Limit<&mut BytesMut> {
        if let Some(Pdu { header, data }) = &mut self.partial
            && header.data_bytes() - data.len() > PEEK_BYTES
        {
            self.was_direct = true;
            let missing = header.data_bytes() - data.len();
            return data.limit(missing);
        }
        let bytes = if std::mem::take(&mut self.was_direct) { PEEK_BYTES } else { STAGE_BYTES };
        self.staged.reserve(bytes);
        (&mut self.staged).limit(bytes)
    }

    /// Returns the next complete PDU. `buffer_for` may supply an empty buffer for the data that follows a header.
    pub(crate) fn next(
        &mut self,
        buffer_for: impl FnOnce(&Header) -> BytesMut,
    ) -> Result<Option<Pdu>, Violation> {
        if self.partial.is_none()
            && let Some(header) = self.take_header()?
        {
            let mut data = buffer_for(&header);
            data.reserve(header.data_bytes());
            self.partial = Some(Pdu { header, data });
        }
        let Some(Pdu { header, data }) = &mut self.partial else { return Ok(None) };
        let staged_bytes = self.staged.len().min(header.data_bytes() - data.len());
        data.extend_from_slice(&self.staged[..staged_bytes]);
        self.staged.advance(staged_bytes);

        let has_digest = self.digests.data && !data.is_empty();
        let padding_bytes = padding(data.len()).len();
        let trailer_bytes = padding_bytes + if has_digest { DIGEST_BYTES } else { 0 };
        if data.len() < header.data_bytes() || self.staged.len() < trailer_bytes {
            return Ok(None);
        }
        let (padding, received) = self.staged[..trailer_bytes].split_at(padding_bytes);
        if has_digest && digest(&[data, padding]) != received {
            return Err(Violation("data with a wrong digest"));
        }
        self.staged.advance(trailer_bytes);
        Ok(self.partial.take())
    }

    fn take_header(&mut self) -> Result<Option<Header>, Violation> {
        let Some(header) = self.staged.first_chunk().copied().map(Header) else { return Ok(None) };
        // Additional segments carry only long or bidirectional commands, whose opcodes the disk refuses.
        let covered_bytes = HEADER_BYTES + header.extension_bytes();
        let total_bytes = covered_bytes + if self.digests.header { DIGEST_BYTES } else { 0 };
        if header.data_bytes() > self.segment_bytes_max {
            return Err(Violation("an oversized PDU"));
        }
        let Some(bytes) = self.staged.get(..total_bytes) else { return Ok(None) };
        let (covered, received) = bytes.split_at(covered_bytes);
        if self.digests.header && digest(&[covered]) != received {
            return Err(Violation("a header with a wrong digest"));
        }
        self.staged.advance(total_bytes);
        Ok(Some(header))
    }
}
