//! The register interface that workers use over the client library and NBD.

use serde::{Deserialize, Serialize};
use tidewater_client::{BlockDevice, BlockError, Kind, Outcome, blocking::Disk};

use crate::{content::Layout, history::RegisterValue};

/// Why an operation on registers failed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Failure {
    /// Whether the operation may have taken effect.
    pub(crate) maybe: bool,
    /// The attachment is gone for good.
    pub(crate) fenced: bool,
    /// Human-readable description.
    pub(crate) text: String,
}

/// Registers, as one thread uses them.
pub(crate) trait Registers {
    /// Prepares for an operation and returns its attachment, if the history tracks it.
    fn session(&mut self) -> Result<Option<u64>, Failure>;
    /// The values of `span` registers.
    fn read(&mut self, first: u64, span: u32) -> Result<Vec<RegisterValue>, Failure>;
    /// Sets `span` registers to one value.
    fn write(&mut self, first: u64, span: u32, value: RegisterValue) -> Result<(), Failure>;
    /// Zeroes or discards `span` registers.
    fn zero(&mut self, first: u64, span: u32, discard: bool) -> Result<(), Failure>;
    /// Sets a register if it has the value `from`; says whether it did.
    fn cas(
        &mut self,
        register: u64,
        from: RegisterValue,
        to: RegisterValue,
    ) -> Result<bool, Failure>;
    /// Makes durable all that was acknowledged.
    fn flush(&mut self) -> Result<(), Failure>;
}

/// Registers on a block device.
pub(crate) struct Device<D> {
    disk: Disk<D>,
    layout: Layout,
    session: Option<u64>,
}

impl<D: BlockDevice> Device<D> {
    pub(crate) fn new(disk: Disk<D>, layout: Layout) -> Self {
        Self { disk, layout, session: None }
    }

    /// Attributes the device's operations to `session` in the history.
    pub(crate) fn of_session(self, session: u64) -> Self {
        Self { session: Some(session), ..self }
    }
}

impl From<BlockError> for Failure {
    fn from(error: BlockError) -> Self {
        Self {
            maybe: error.outcome != Outcome::NotApplied,
            fenced: matches!(error.kind, Kind::Fenced | Kind::Closed),
            text: error.to_string(),
        }
    }
}

impl<D: BlockDevice> Registers for Device<D> {
    fn session(&mut self) -> Result<Option<u64>, Failure> {
        Ok(self.session)
    }

    fn read(&mut self, first: u64, span: u32) -> Result<Vec<RegisterValue>, Failure> {
        let len = self.layout.bytes(span) as u32;
        let data = self.disk.read_at(self.layout.offset(first), len)?;
        Ok(self.layout.values(first, &data))
    }

    fn write(&mut self, first: u64, span: u32, value: RegisterValue) -> Result<(), Failure> {
        let data = self.layout.fill(first, span, value);
        Ok(self.disk.write_at(self.layout.offset(first), data)?)
    }

    fn cas(
        &mut self,
        register: u64,
        from: RegisterValue,
        to: RegisterValue,
    ) -> Result<bool, Failure> {
        let expect = self.layout.fill(register, 1, from);
        let data = self.layout.fill(register, 1, to);
        let offset = self.layout.offset(register);
        Ok(self.disk.compare_and_write(offset, expect.into(), data.into())?)
    }

    fn zero(&mut self, first: u64, span: u32, discard: bool) -> Result<(), Failure> {
        let begin = self.layout.offset(first);
        let range = begin..begin + self.layout.bytes(span) as u64;
        Ok(if discard { self.disk.discard(range) } else { self.disk.write_zeroes(range) }?)
    }

    fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.disk.flush()?)
    }
}
