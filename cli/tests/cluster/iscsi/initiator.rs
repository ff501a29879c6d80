//! A minimal iSCSI initiator, for tests that need to see each login's status and each command's sense data.

use std::{
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
};

use md5::{Digest as _, Md5};
use tidewater_cli::harness::wait_until;

use crate::shell::LIMIT;

pub(super) const BLOCK: usize = 4096;
const SECTORS: u16 = 8;
const NO_TAG: [u8; 4] = [0xff; 4];

/// The class and detail of a refused login.
pub(super) const AUTHENTICATION_FAILED: Login = Login::Refused(0x0201);
pub(super) const FORBIDDEN: Login = Login::Refused(0x0202);
pub(super) const NOT_FOUND: Login = Login::Refused(0x0203);
pub(super) const UNAVAILABLE: Login = Login::Refused(0x0301);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Login {
    Accepted,
    Moved(SocketAddr),
    Refused(u16),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    Good(Vec<u8>),
    ReservationConflict,
    /// The sense key, the additional sense code and its qualifier.
    Sense([u8; 3]),
}

pub(super) const DONE: Reply = Reply::Good(Vec::new());

struct Pdu {
    header: [u8; 48],
    data: Vec<u8>,
}

impl Pdu {
    fn value(&self, key: &str) -> String {
        let text = String::from_utf8_lossy(&self.data);
        let found = text.split('\0').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('='));
        found.unwrap_or_else(|| panic!("no {key} in {text:?}")).to_owned()
    }
}

pub(super) struct Initiator {
    pub(super) name: String,
    pub(super) target: String,
    pub(super) secret: String,
    /// Tried in turn after a connection has failed.
    portals: Vec<SocketAddr>,
    stream: Option<TcpStream>,
    command_number: u32,
    expected_status: u32,
}

impl Initiator {
    pub(super) fn new(name: &str, target: &str, secret: &str, portals: Vec<SocketAddr>) -> Self {
        let [name, target, secret] = [name, target, secret].map(str::to_owned);
        Self { name, target, secret, portals, stream: None, command_number: 0, expected_status: 0 }
    }

    /// Makes one attempt with CHAP, without following a redirection.
    pub(super) fn log_in_at(&mut self, portal: SocketAddr) -> io::Result<Login> {
        let stream = TcpStream::connect(portal)?;
        stream.set_read_timeout(Some(LIMIT))?;
        self.stream = Some(stream);
        let outcome = self.negotiate();
        if !matches!(outcome, Ok(Login::Accepted)) {
            self.stream = None;
        }
        outcome
    }

    fn negotiate(&mut self) -> io::Result<Login> {
        let Self { name, target, .. } = self;
        let mut keys = format!(
            "InitiatorName={name}\0TargetName={target}\0SessionType=Normal\0AuthMethod=CHAP\0"
        );
        // The flags of the three steps of the security stage, and of the operational stage.
        for (step, flags) in [0x00, 0x00, 0x81, 0x87].into_iter().enumerate() {
            let mut header = self.header(0x43, flags);
            header[8..14].copy_from_slice(&[0x80, 0, 0, 0, 0, 1]);
            self.send(header, keys.as_bytes())?;
            let reply = self.receive()?;
            match u16::from_be_bytes([reply.header[36], reply.header[37]]) {
                0 => {}
                0x0101 => {
                    let address = reply.value("TargetAddress");
                    let address = address.split(',').next().and_then(|text| text.parse().ok());
                    return Ok(Login::Moved(address.expect("an address")));
                }
                status => return Ok(Login::Refused(status)),
            }
            keys = match step {
                0 => "CHAP_A=5\0".to_owned(),
                1 => {
                    let id: u8 = reply.value("CHAP_I").parse().expect("a number");
                    let challenge = hex::decode(&reply.value("CHAP_C")[2..]).expect("hexadecimal");
                    let response =
                        Md5::digest([&[id], self.secret.as_bytes(), &challenge].concat());
                    format!("CHAP_N={}\0CHAP_R=0x{}\0", self.name, hex::encode(response))
                }
                _ => "ImmediateData=Yes\0".to_owned(),
            };
        }
        Ok(Login::Accepted)
    }

    /// Tries each portal, following redirections, until a host accepts or refuses this initiator itself.
    pub(super) fn log_in(&mut self) -> Login {
        let decided = wait_until("a login", LIMIT, || {
            self.portals.rotate_left(1);
            let mut outcome = self.log_in_at(self.portals[0]);
            if let Ok(Login::Moved(active)) = outcome {
                outcome = self.log_in_at(active);
            }
            match outcome {
                Ok(login @ (Login::Accepted | AUTHENTICATION_FAILED | FORBIDDEN | NOT_FOUND)) => {
                    Ok(login)
                }
                other => Err(format!("{other:?}")),
            }
        });
        decided.expect("a host decides")
    }

    /// The portal of the current session.
    pub(super) fn portal(&mut self) -> SocketAddr {
        self.stream().and_then(|stream| stream.peer_addr()).expect("logged in")
    }

    fn header(&self, opcode: u8, flags: u8) -> [u8; 48] {
        let mut header = [0; 48];
        header[..2].copy_from_slice(&[opcode, flags]);
        header[16..20].copy_from_slice(&self.command_number.to_be_bytes());
        header[24..28].copy_from_slice(&self.command_number.to_be_bytes());
        header[28..32].copy_from_slice(&self.expected_status.to_be_bytes());
        header
    }

    fn stream(&mut self) -> io::Result<&mut TcpStream> {
        self.stream.as_mut().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    fn send(&mut self, mut header: [u8; 48], data: &[u8]) -> io::Result<()> {
        header[4..8].copy_from_slice(&(data.len() as u32).to_be_bytes());
        let mut pdu = [&header, data].concat();
        pdu.resize(pdu.len().next_multiple_of(4), 0);
        self.stream()?.write_all(&pdu)
    }

    fn receive(&mut self) -> io::Result<Pdu> {
        let mut header = [0; 48];
        self.stream()?.read_exact(&mut header)?;
        let len = u32::from_be_bytes([0, header[5], header[6], header[7]]) as usize;
        let mut data = vec![0; len.next_multiple_of(4)];
        self.stream()?.read_exact(&mut data)?;
        data.truncate(len);
        let has_status =
            matches!(header[0], 0x21 | 0x23) || header[0] == 0x25 && header[1] & 1 != 0;
        if has_status {
            let number = u32::from_be_bytes(header[24..28].try_into().expect("four bytes"));
            self.expected_status = number.wrapping_add(1);
        }
        Ok(Pdu { header, data })
    }

    /// Sends a command that writes `data`, or else reads up to a block.
    pub(super) fn begin(&mut self, cdb: &[u8], data: &[u8]) -> io::Result<()> {
        let (flags, len) = if data.is_empty() { (0xc1, BLOCK) } else { (0xa1, data.len()) };
        let mut header = self.header(0x01, flags);
        header[20..24].copy_from_slice(&(len as u32).to_be_bytes());
        header[32..32 + cdb.len()].copy_from_slice(cdb);
        self.command_number += 1;
        self.send(header, data)
    }

    /// Waits for the status of the command that was begun, and answers the target's pings.
    pub(super) fn finish(&mut self) -> io::Result<Reply> {
        let mut read = Vec::new();
        loop {
            let Pdu { header, data } = self.receive()?;
            match (header[0], header[3]) {
                (0x20, _) if header[20..24] == NO_TAG => {}
                (0x20, _) => {
                    let mut answer = self.header(0x40, 0x80);
                    answer[8..24].copy_from_slice(&header[8..24]);
                    self.send(answer, &[])?;
                }
                (0x25, _) => {
                    read.extend(data);
                    if header[1] & 1 != 0 {
                        return Ok(Reply::Good(read));
                    }
                }
                (0x21, 0x00) => return Ok(Reply::Good(read)),
                (0x21, 0x18) => return Ok(Reply::ReservationConflict),
                (0x21, 0x02) => return Ok(Reply::Sense([data[4] & 0xf, data[14], data[15]])),
                _ => panic!("unexpected PDU {header:02x?}"),
            }
        }
    }

    /// Runs a command as real initiators do: repeats it after a lost connection and after a unit attention.
    pub(super) fn run(&mut self, cdb: &[u8], data: &[u8]) -> Reply {
        let ran = wait_until("a command's status", LIMIT, || {
            match self.begin(cdb, data).and_then(|()| self.finish()) {
                Ok(Reply::Sense([6, code, _])) => Err(format!("unit attention {code:#x}")),
                Ok(reply) => Ok(reply),
                Err(error) => {
                    assert_eq!(self.log_in(), Login::Accepted);
                    Err(error.to_string())
                }
            }
        });
        ran.expect("the target answers")
    }

    pub(super) fn write(&mut self, offset: u64, byte: u8) -> Reply {
        self.run(&block_cdb(0x2a, offset), &[byte; BLOCK])
    }

    /// Returns the byte that fills the block.
    pub(super) fn read(&mut self, offset: u64) -> u8 {
        match self.run(&read_cdb(offset), &[]) {
            Reply::Good(data) if data == [data[0]; BLOCK] => data[0],
            other => panic!("read at {offset}: {other:?}"),
        }
    }

    pub(super) fn size_bytes(&mut self) -> u64 {
        match self.run(&[0x25], &[]) {
            Reply::Good(data) => {
                (u64::from(u32::from_be_bytes(data[..4].try_into().expect("four bytes"))) + 1) * 512
            }
            other => panic!("READ CAPACITY: {other:?}"),
        }
    }

    /// PERSISTENT RESERVE OUT, with the type "write exclusive, registrants only".
    pub(super) fn reserve_out(&mut self, action: u8, key: u64, other_key: u64) -> Reply {
        let parameters = [key.to_be_bytes(), other_key.to_be_bytes(), [0; 8]].concat();
        self.run(&[0x5f, action, 5, 0, 0, 0, 0, 0, 24], &parameters)
    }
}

pub(super) fn read_cdb(offset: u64) -> Vec<u8> {
    block_cdb(0x28, offset)
}

fn block_cdb(opcode: u8, offset: u64) -> Vec<u8> {
    let sector = (offset / 512) as u32;
    [&[opcode, 0][..], &sector.to_be_bytes(), &[0], &SECTORS.to_be_bytes()].concat()
}
