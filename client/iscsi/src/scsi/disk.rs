//! The logical unit: decides what each command does, given the reservations and the pending unit attentions.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tidewater_proto::geometry::SEGMENT_BYTES;

use super::{
    BLOCK_BYTES, Change, Command, Extent, Failure, Identity, Nexus, Reservations, Sense,
    command::Query, inquiry, mode, opcodes, provisioning,
};

/// I/O on the volume. No extent is empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Read(Extent),
    Write {
        offset: u64,
        data: Bytes,
    },
    /// Reads the extent, and compares it with `expected` if that is given.
    Verify {
        extent: Extent,
        expected: Option<Bytes>,
    },
    /// Writes `block` to each block of the extent.
    Repeat {
        extent: Extent,
        block: Bytes,
    },
    Unmap(Vec<Extent>),
    LbaStatus {
        extent: Extent,
        limit: usize,
    },
    CompareAndWrite {
        offset: u64,
        expected: Bytes,
        data: Bytes,
    },
}

/// What remains to be done for a command that has not failed.
#[derive(Debug)]
pub(crate) enum Step {
    /// Return this data.
    Done(Bytes),
    Run(Operation),
    /// Store the new reservations, and [commit](Disk::commit) them. No command may start meanwhile. Then continue as for `Reserved`.
    Store(Change),
    /// Answer when the writes of the excluded initiators have finished.
    Reserved,
}

const DONE: Step = Step::Done(Bytes::new());

/// The state of LUN 0 that all paths share.
pub(crate) struct Disk {
    identity: Identity,
    size_bytes: u64,
    reservations: Reservations,
    /// The holder of a RESERVE (6).
    reserved_by: Option<Nexus>,
    /// The unreported unit attentions of each connected port, without duplicates.
    attentions: BTreeMap<Nexus, VecDeque<Sense>>,
}

impl Disk {
    pub(crate) fn new(identity: Identity, size_bytes: u64, reservations: Reservations) -> Self {
        Self { identity, size_bytes, reservations, reserved_by: None, attentions: BTreeMap::new() }
    }

    pub(crate) fn holder(&self) -> Option<&Nexus> {
        self.reserved_by.as_ref().or(self.reservations.holder())
    }

    /// The first command reports a reset, because the port may have lost a RESERVE (6) or missed other news.
    pub(crate) fn connect(&mut self, nexus: &Nexus) {
        self.attentions.insert(nexus.clone(), [Sense::POWER_ON].into());
    }

    pub(crate) fn disconnect(&mut self, nexus: &Nexus) {
        self.attentions.remove(nexus);
        self.reserved_by.take_if(|holder| holder == nexus);
    }

    pub(crate) fn reset(&mut self) {
        self.reserved_by = None;
        self.notify(Sense::UNIT_RESET, |_| true);
    }

    pub(crate) fn grow(&mut self, size_bytes: u64) {
        if size_bytes > self.size_bytes {
            self.size_bytes = size_bytes;
            self.notify(Sense::CAPACITY_CHANGED, |_| true);
        }
    }

    pub(crate) fn commit(&mut self, change: Change) {
        self.reservations = change.next;
        for (nexus, sense) in change.attentions {
            self.notify(sense, |port| *port == nexus);
        }
    }

    fn notify(&mut self, sense: Sense, is_concerned: impl Fn(&Nexus) -> bool) {
        for (nexus, pending) in &mut self.attentions {
            if is_concerned(nexus) && !pending.contains(&sense) {
                pending.push_back(sense);
            }
        }
    }

    fn take_attention(&mut self, nexus: &Nexus) -> Option<Sense> {
        self.attentions.get_mut(nexus)?.pop_front()
    }

    /// Decodes a command for which the initiator has offered to send `offered_bytes`.
    pub(crate) fn decode(
        &self,
        lun: u64,
        cdb: &[u8; 16],
        offered_bytes: u64,
    ) -> Result<Command, Sense> {
        let decoded = Command::decode(cdb, offered_bytes, self.size_bytes);
        if lun == 0 {
            return decoded;
        }
        let Ok(Command::Query { query, limit }) = decoded else { return Err(Sense::NO_SUCH_UNIT) };
        let query = match query {
            Query::Inquiry { page: None } => Query::AbsentInquiry,
            Query::Sense => Query::AbsentSense,
            Query::Luns { .. } => query,
            _ => return Err(Sense::NO_SUCH_UNIT),
        };
        Ok(Command::Query { query, limit })
    }

    fn is_reserved_against(&self, nexus: &Nexus) -> bool {
        self.reserved_by.as_ref().is_some_and(|holder| holder != nexus)
    }

    pub(crate) fn allows_write(&self, nexus: &Nexus) -> bool {
        !self.is_reserved_against(nexus) && self.reservations.allows_write(nexus)
    }

    fn allows(&self, nexus: &Nexus, command: &Command) -> bool {
        // The two kinds of reservation exclude each other (SPC-4, 5.13.3).
        let has_registrations = self.reservations.registrations() > 0;
        match command {
            Command::Query { query: Query::Reservations { .. }, .. }
            | Command::ReserveOut { .. } => self.reserved_by.is_none(),
            Command::Reserve | Command::Release if has_registrations => {
                self.reservations.favours(nexus)
            }
            Command::Reserve | Command::TestUnitReady => !self.is_reserved_against(nexus),
            Command::Query { query: Query::Mode { .. }, .. }
            | Command::Read(_)
            | Command::Verify { .. }
            | Command::LbaStatus { .. } => {
                !self.is_reserved_against(nexus) && self.reservations.allows_read(nexus)
            }
            Command::Query { .. } | Command::Release => true,
            Command::Write(_)
            | Command::Synchronize
            | Command::WriteSame { .. }
            | Command::Unmap { .. }
            | Command::CompareAndWrite(_) => self.allows_write(nexus),
        }
    }

    /// Starts a command. `data` is shorter than [`Command::data_out_bytes`] if the initiator has offered less.
    pub(crate) fn start(
        &mut self,
        nexus: &Nexus,
        command: Command,
        mut data: Bytes,
    ) -> Result<Step, Failure> {
        use Query::{AbsentInquiry, AbsentSense, Inquiry, Luns};
        let ignores_attentions = matches!(
            command,
            Command::Query {
                query: Inquiry { .. } | Luns { .. } | Query::Sense | AbsentInquiry | AbsentSense,
                ..
            }
        );
        if !ignores_attentions && let Some(sense) = self.take_attention(nexus) {
            return Err(sense.into());
        }
        if !self.allows(nexus, &command) {
            return Err(Failure::Conflict);
        }
        let data_bytes = data.len() as u64;
        let operation = match command {
            Command::Query { query, limit } => {
                let answer = self.answer(nexus, query)?;
                // A truncated answer would keep its memory, which the session's bound does not count.
                return Ok(Step::Done(Bytes::copy_from_slice(&answer[..answer.len().min(limit)])));
            }
            // Every completed write is already durable.
            Command::TestUnitReady | Command::Synchronize => return Ok(DONE),
            Command::Reserve | Command::Release if self.reservations.registrations() > 0 => {
                return Ok(DONE);
            }
            Command::Reserve => {
                self.reserved_by = Some(nexus.clone());
                return Ok(Step::Reserved);
            }
            Command::Release => {
                self.reserved_by.take_if(|holder| holder == nexus);
                return Ok(DONE);
            }
            Command::ReserveOut { action, scope_and_type } => {
                let change = self.reservations.plan(nexus, action, scope_and_type, &data)?;
                return Ok(if change.next == self.reservations {
                    Step::Reserved
                } else {
                    Step::Store(change)
                });
            }
            Command::Read(extent)
            | Command::Verify { extent, .. }
            | Command::CompareAndWrite(extent)
                if extent.len == 0 =>
            {
                return Ok(DONE);
            }
            Command::Read(extent) => Operation::Read(extent),
            // A short write stores the blocks that it has. The transport reports the rest as a residual.
            Command::Write(_) if data.is_empty() => return Ok(DONE),
            Command::Write(Extent { offset, .. }) if data_bytes.is_multiple_of(BLOCK_BYTES) => {
                Operation::Write { offset, data }
            }
            _ if data_bytes != command.data_out_bytes() => {
                return Err(Sense::INVALID_TRANSFER.into());
            }
            Command::Write(_) => unreachable!("a write takes whole blocks"),
            Command::Verify { extent, compares } => {
                Operation::Verify { extent, expected: compares.then_some(data) }
            }
            Command::WriteSame { extent, may_unmap: true, .. }
                if data.iter().all(|&byte| byte == 0) =>
            {
                Operation::Unmap(vec![extent])
            }
            Command::WriteSame { extent, has_data, .. } => {
                let block =
                    if has_data { data } else { Bytes::from_static(&[0; BLOCK_BYTES as usize]) };
                Operation::Repeat { extent, block }
            }
            Command::Unmap { .. } => {
                Operation::Unmap(provisioning::unmap_extents(&data, self.size_bytes)?)
            }
            Command::LbaStatus { offset, limit } => {
                let len = (self.size_bytes - offset).min(SEGMENT_BYTES);
                Operation::LbaStatus { extent: Extent { offset, len }, limit }
            }
            Command::CompareAndWrite(Extent { offset, len }) => {
                Operation::CompareAndWrite { offset, expected: data.split_to(len as usize), data }
            }
        };
        Ok(Step::Run(operation))
    }

    fn answer(&mut self, nexus: &Nexus, query: Query) -> Result<Vec<u8>, Sense> {
        Ok(match query {
            Query::Sense => self.take_attention(nexus).unwrap_or(Sense::NONE).encode().to_vec(),
            Query::AbsentSense => Sense::NO_SUCH_UNIT.encode().to_vec(),
            Query::Inquiry { page: Some(page) } => self.identity.page(page)?,
            Query::Inquiry { page: None } => inquiry::standard(true),
            Query::AbsentInquiry => inquiry::standard(false),
            // A list with LUN 0, or an empty list of well-known units.
            Query::Luns { select: 0 | 2 } => [&8_u32.to_be_bytes()[..], &[0; 12]].concat(),
            Query::Luns { select: 1 } => vec![0; 8],
            Query::Luns { .. } => return Err(Sense::invalid_field(2)),
            Query::Capacity { is_long } => inquiry::capacity(self.size_bytes, is_long),
            Query::Mode { is_long, has_descriptor, page, subpage } => {
                mode::sense(is_long, has_descriptor.then_some(self.size_bytes), page, subpage)?
            }
            Query::Opcodes { options, code, action } => opcodes::report(options, code, action)?,
            Query::Reservations { action } => self.reservations.report(action),
        })
    }
}
