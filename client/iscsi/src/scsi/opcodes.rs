//! The table of supported commands, and REPORT SUPPORTED OPERATION CODES.

use bytes::BufMut as _;

use super::Sense;

/// A command, whatever the length of its descriptor block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    TestUnitReady,
    RequestSense,
    Inquiry,
    ModeSense,
    ReadCapacity,
    ReportLuns,
    ReportOpcodes,
    Read,
    Write,
    Verify,
    Synchronize,
    WriteSame,
    Unmap,
    LbaStatus,
    CompareAndWrite,
    Reserve,
    Release,
    ReserveIn,
    ReserveOut,
}

pub(super) struct Opcode {
    pub(super) name: Name,
    action: Option<u8>,
    /// The operation code, followed by a mask of the bits that the command accepts. It is as long as the command.
    pub(super) usage: &'static [u8],
}

const fn plain(name: Name, usage: &'static [u8]) -> Opcode {
    Opcode { name, action: None, usage }
}

/// The second byte of `usage` is the service action.
const fn action(name: Name, usage: &'static [u8]) -> Opcode {
    Opcode { name, action: Some(usage[1]), usage }
}

const X: u8 = 0xff;

#[rustfmt::skip]
const TABLE: &[Opcode] = &[
    plain(Name::TestUnitReady,   &[0x00, 0, 0, 0, 0, 0]),
    plain(Name::RequestSense,    &[0x03, 0, 0, 0, X, 0]),
    plain(Name::Read,            &[0x08, 0x1f, X, X, X, 0]),
    plain(Name::Write,           &[0x0a, 0x1f, X, X, X, 0]),
    plain(Name::Inquiry,         &[0x12, 0x01, X, X, X, 0]),
    plain(Name::Reserve,         &[0x16, 0, 0, 0, 0, 0]),
    plain(Name::Release,         &[0x17, 0, 0, 0, 0, 0]),
    plain(Name::ModeSense,       &[0x1a, 0x08, X, X, X, 0]),
    plain(Name::ReadCapacity,    &[0x25, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
    plain(Name::Read,            &[0x28, 0x1a, X, X, X, X, 0, X, X, 0]),
    plain(Name::Write,           &[0x2a, 0x1a, X, X, X, X, 0, X, X, 0]),
    plain(Name::Verify,          &[0x2f, 0x12, X, X, X, X, 0, X, X, 0]),
    plain(Name::Synchronize,     &[0x35, 0x06, X, X, X, X, 0, X, X, 0]),
    plain(Name::WriteSame,       &[0x41, 0x08, X, X, X, X, 0, X, X, 0]),
    plain(Name::Unmap,           &[0x42, 0, 0, 0, 0, 0, 0, X, X, 0]),
    plain(Name::ModeSense,       &[0x5a, 0x18, X, X, 0, 0, 0, X, X, 0]),
    action(Name::ReserveIn,      &[0x5e, 0x00, 0, 0, 0, 0, 0, X, X, 0]),
    action(Name::ReserveIn,      &[0x5e, 0x01, 0, 0, 0, 0, 0, X, X, 0]),
    action(Name::ReserveIn,      &[0x5e, 0x02, 0, 0, 0, 0, 0, X, X, 0]),
    action(Name::ReserveIn,      &[0x5e, 0x03, 0, 0, 0, 0, 0, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x00, 0, 0, 0, X, X, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x01, X, 0, 0, X, X, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x02, X, 0, 0, X, X, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x03, 0, 0, 0, X, X, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x04, X, 0, 0, X, X, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x05, X, 0, 0, X, X, X, X, 0]),
    action(Name::ReserveOut,     &[0x5f, 0x06, 0, 0, 0, X, X, X, X, 0]),
    plain(Name::Read,            &[0x88, 0x1a, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::CompareAndWrite, &[0x89, 0x1a, X, X, X, X, X, X, X, X, 0, 0, 0, X, 0, 0]),
    plain(Name::Write,           &[0x8a, 0x1a, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::Verify,          &[0x8f, 0x12, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::Synchronize,     &[0x91, 0x06, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::WriteSame,       &[0x93, 0x09, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    action(Name::ReadCapacity,   &[0x9e, 0x10, 0, 0, 0, 0, 0, 0, 0, 0, X, X, X, X, 0, 0]),
    action(Name::LbaStatus,      &[0x9e, 0x12, X, X, X, X, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::ReportLuns,      &[0xa0, 0, X, 0, 0, 0, X, X, X, X, 0, 0]),
    action(Name::ReportOpcodes,  &[0xa3, 0x0c, 0x87, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::Read,            &[0xa8, 0x1a, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::Write,           &[0xaa, 0x1a, X, X, X, X, X, X, X, X, 0, 0]),
    plain(Name::Verify,          &[0xaf, 0x12, X, X, X, X, X, X, X, X, 0, 0]),
];

/// A descriptor that recommends no timeouts.
const NO_TIMEOUTS: [u8; 12] = [0, 10, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

fn variants(code: u8) -> impl Iterator<Item = &'static Opcode> {
    TABLE.iter().filter(move |opcode| opcode.usage[0] == code)
}

pub(super) fn find(code: u8, action: u16) -> Result<&'static Opcode, Sense> {
    variants(code)
        .find(|opcode| opcode.action.is_none_or(|own| u16::from(own) == action))
        .ok_or_else(|| {
            variants(code).next().map_or(Sense::INVALID_OPCODE, |_| Sense::invalid_field(1))
        })
}

/// Answers REPORT SUPPORTED OPERATION CODES.
pub(super) fn report(options: u8, code: u8, action: u16) -> Result<Vec<u8>, Sense> {
    let has_timeouts = options & 0x80 != 0;
    let has_actions = variants(code).next().map(|opcode| opcode.action.is_some());
    match (options & 0x07, has_actions) {
        (0, _) => Ok(report_all(has_timeouts)),
        (1, Some(true)) | (2, Some(false)) | (4.., _) => Err(Sense::invalid_field(2)),
        _ => Ok(report_one(find(code, action).ok(), has_timeouts)),
    }
}

fn report_all(has_timeouts: bool) -> Vec<u8> {
    let mut list = Vec::new();
    for opcode in TABLE {
        list.put_slice(&[opcode.usage[0], 0, 0, opcode.action.unwrap_or(0), 0]);
        list.put_u8(u8::from(has_timeouts) << 1 | u8::from(opcode.action.is_some()));
        list.put_u16(opcode.usage.len() as u16);
        if has_timeouts {
            list.put_slice(&NO_TIMEOUTS);
        }
    }
    [&(list.len() as u32).to_be_bytes(), &list[..]].concat()
}

fn report_one(opcode: Option<&Opcode>, has_timeouts: bool) -> Vec<u8> {
    const UNSUPPORTED: u8 = 1;
    const SUPPORTED: u8 = 3;
    let Some(Opcode { usage, .. }) = opcode else { return vec![0, UNSUPPORTED, 0, 0] };
    let mut data = vec![0, u8::from(has_timeouts) << 7 | SUPPORTED, 0, usage.len() as u8];
    data.put_slice(usage);
    if has_timeouts {
        data.put_slice(&NO_TIMEOUTS);
    }
    data
}
