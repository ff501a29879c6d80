//! The target's state machine under a simulated clock, and its driver on real sockets.

mod fuzz;
mod ordering;
mod sockets;

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use bytes::Bytes;

use super::{
    Arrival,
    session::SessionId,
    target::{Job, Target},
    task::TaskId,
};
use crate::{
    Peer, RESERVATION_BYTES,
    scsi::{Disk, Identity, Operation, record::Slots},
    transport::{
        Inbox,
        pdu::{Digests, FINAL, Header, Pdu, field, opcode},
        tests::{IMMEDIATE, deliver, encode, log_in, sent},
    },
};

const SIZE_BYTES: u64 = 64 << 20;
/// The numbers soon wrap around.
const FIRST_CMD_SN: u32 = u32::MAX - 2;
const SIMPLE: u8 = FINAL | 1;
const READS: u8 = SIMPLE | 0x40;
const WRITES: u8 = SIMPLE | 0x20;
const GOOD: u8 = 0x00;
const CHECK_CONDITION: u8 = 0x02;
const CONFLICT: u8 = 0x18;
const ABORTED: u8 = 0x40;

fn command(tag: u32, flags: u8, expected_bytes: usize, cdb: &[u8]) -> Header {
    let mut header = Header::new(opcode::COMMAND, flags, tag)
        .with(field::EXPECTED_LENGTH, expected_bytes as u32);
    header.0[32..][..cdb.len()].copy_from_slice(cdb);
    header
}

fn transfer(code: u8, flags: u8, tag: u32, first: u32, blocks: u16) -> Header {
    let cdb = [&[code, 0][..], &first.to_be_bytes(), &[0], &blocks.to_be_bytes()].concat();
    command(tag, flags, usize::from(blocks) * 512, &cdb)
}

fn read(tag: u32, first: u32, blocks: u16) -> Header {
    transfer(0x28, READS, tag, first, blocks)
}

fn write(tag: u32, first: u32, blocks: u16) -> Header {
    transfer(0x2a, WRITES, tag, first, blocks)
}

/// Returns a PERSISTENT RESERVE OUT for a write-exclusive reservation, and its parameters.
fn reserve_out(tag: u32, action: u8, key: u64, other: u64) -> (Header, Vec<u8>) {
    let header = command(tag, WRITES, 24, &[0x5f, action, 1, 0, 0, 0, 0, 0, 24]);
    (header, [key.to_be_bytes(), other.to_be_bytes(), [0; 8]].concat())
}

fn manage(tag: u32, function: u8, referenced_tag: u32) -> Header {
    Header::new(opcode::MANAGEMENT | IMMEDIATE, FINAL | function, tag)
        .with(field::REFERENCED_TAG, referenced_tag)
}

/// Returns a Data-Out PDU that sends all that `request` asks for.
fn data_for(request: &Header) -> Header {
    Header::new(opcode::DATA_OUT, FINAL, request.tag())
        .with(field::TRANSFER_TAG, request.get(field::TRANSFER_TAG))
        .with(field::OFFSET, request.get(field::OFFSET))
}

/// A target whose jobs finish when the test says so.
struct Rig {
    target: Target,
    /// The input and the next command number of each session.
    inputs: BTreeMap<SessionId, (Inbox, u32)>,
    now: Duration,
}

impl Rig {
    fn new() -> Self {
        static EMPTY: [u8; RESERVATION_BYTES as usize] = [0; _];
        static SLOTS: std::sync::LazyLock<Slots> =
            std::sync::LazyLock::new(|| Slots::load([0; 16], &EMPTY).expect("empty").0);
        let identity = Identity::new("cluster", 1, String::new());
        let disk = Disk::new(identity, SIZE_BYTES, crate::scsi::Reservations::default());
        let target = Target::new("iqn.target".to_owned(), disk, SLOTS.clone());
        Self { target, inputs: BTreeMap::new(), now: Duration::ZERO }
    }

    /// Starts a login with the operational `keys`.
    fn join(&mut self, initiator: &str, isid: u64, keys: &str) -> SessionId {
        let (completion, link) = log_in(isid, FIRST_CMD_SN, keys);
        let mut inbox = Inbox::new();
        inbox.configure(Digests::default(), 256 << 10);
        let address = SocketAddr::from(([127, 0, 0, 1], 3260));
        let peer = Peer { initiator: initiator.to_owned(), address, portal: address };
        let id = self.target.join(Arrival { peer, completion, link });
        self.target.advance();
        self.inputs.insert(id, (inbox, FIRST_CMD_SN));
        id
    }

    /// Logs in, and clears the first unit attention.
    fn open(&mut self, initiator: &str, keys: &str) -> SessionId {
        let id = self.join(initiator, 1, keys);
        assert_eq!(self.opcodes(id), [opcode::LOGIN_RESPONSE]);
        self.send(id, command(0, SIMPLE, 0, &[0]), &[]);
        assert_eq!(self.statuses(id), [(0, CHECK_CONDITION)]);
        id
    }

    fn send(&mut self, id: SessionId, header: Header, data: &[u8]) {
        let (_, cmd_sn) = self.inputs.get_mut(&id).expect("a session");
        let header = header.with(field::CMD_SN, *cmd_sn);
        *cmd_sn = cmd_sn
            .wrapping_add((!header.is_immediate() && header.opcode() != opcode::DATA_OUT).into());
        self.send_bytes(id, &encode(header, data, Digests::default()));
    }

    fn send_bytes(&mut self, id: SessionId, mut bytes: &[u8]) {
        let (inbox, _) = self.inputs.get_mut(&id).expect("a session");
        while !bytes.is_empty() && self.target.link(id).is_some() {
            deliver(inbox, &mut bytes);
            self.target.receive(id, inbox);
        }
        self.target.advance();
    }

    fn output(&mut self, id: SessionId) -> Vec<Pdu> {
        let pdus =
            self.target.link(id).map(|link| sent(link, Digests::default())).unwrap_or_default();
        self.target.advance();
        pdus
    }

    fn opcodes(&mut self, id: SessionId) -> Vec<u8> {
        self.output(id).iter().map(|pdu| pdu.header.opcode()).collect()
    }

    /// Returns the tag and the SCSI status of each PDU, all of which must be responses.
    fn statuses(&mut self, id: SessionId) -> Vec<(u32, u8)> {
        let status = |Pdu { header, .. }: Pdu| {
            assert_eq!(header.opcode(), opcode::RESPONSE);
            (header.tag(), header.0[3])
        };
        self.output(id).into_iter().map(status).collect()
    }

    fn jobs(&mut self) -> Vec<(TaskId, Job)> {
        std::iter::from_fn(|| self.target.take_job()).collect()
    }

    #[track_caller]
    fn job(&mut self) -> TaskId {
        let jobs = self.jobs();
        assert_eq!(jobs.len(), 1);
        jobs[0].0
    }

    fn finish(&mut self, task: TaskId) {
        self.target.finish(task, Ok(Bytes::new()));
        self.target.advance();
    }

    /// Finishes jobs until there are none. Reads return zeroes.
    fn finish_all(&mut self) {
        static ZEROES: [u8; 4 << 20] = [0; _];
        while let Some((task, job)) = self.target.take_job() {
            let len = if let Job::Volume(Operation::Read(extent)) = job { extent.len } else { 0 };
            self.target.finish(task, Ok(Bytes::from_static(&ZEROES[..len as usize])));
            self.target.advance();
        }
    }

    fn wait_ms(&mut self, ms: u64) {
        self.now += Duration::from_millis(ms);
        self.target.tick(self.now);
        self.target.advance();
    }

    /// Answers the NOPs that the target has sent, and drops all other output.
    fn answer_pings(&mut self, id: SessionId) {
        for Pdu { header, .. } in
            self.output(id).iter().filter(|pdu| pdu.header.opcode() == opcode::NOP_IN)
        {
            let answer = Header::new(opcode::NOP_OUT | IMMEDIATE, FINAL, header.tag());
            self.send(id, answer.with(field::TRANSFER_TAG, header.get(field::TRANSFER_TAG)), &[]);
        }
    }

    fn is_connected(&mut self, id: SessionId) -> bool {
        self.target.link(id).is_some()
    }
}
