//! The protocol between redirectors and gates. `docs/reference/formats.md` has the layout.

use std::{
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
};

use bytes::{Buf as _, BufMut as _};
use tokio::io::{AsyncRead, AsyncReadExt as _};

const MAGIC: [u8; 4] = *b"TWG1";
/// Length of a header without its name. The last of these bytes is the name's length.
const FIXED_BYTES: usize = 58;
/// The gate's reply to [`Kind::Connect`] once it has connected to the program.
pub(crate) const ACCEPTED: u8 = 1;
/// A flag in the byte that precedes each generation of a [`Kind::Status`] over TLS: the gate refuses plaintext.
pub(crate) const REQUIRES_TLS: u8 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Subscribes to the gate's open generation, sent repeatedly as a `u64` that is 0 while the gate is shut.
    Status = 1,
    Connect = 2,
    Datagram = 3,
    /// A TLS handshake follows, and then another header. A gate of release 0.4.0 refuses this kind at once, whereas
    /// it could wait for more bytes after a bare handshake.
    StartTls = 4,
}

/// Precedes every connection and every datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: Kind,
    pub(crate) generation: u64,
    /// The flow's id, or the redirector's for [`Kind::Status`].
    pub(crate) flow: u64,
    pub(crate) client: SocketAddr,
    /// The address that the client contacted.
    pub(crate) contacted: SocketAddr,
    /// The port's name, or the program's for [`Kind::Status`]. At most 255 bytes.
    pub(crate) name: String,
}

fn octets(address: SocketAddr) -> [u8; 16] {
    match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
        IpAddr::V6(ip) => ip.octets(),
    }
}

/// The form in which a header returns `address`: without scope, and IPv4 if it is IPv4-mapped.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

impl Header {
    /// A header whose other fields are zero or empty.
    pub(crate) fn bare(kind: Kind) -> Self {
        let none = (Ipv6Addr::UNSPECIFIED, 0).into();
        Self { kind, generation: 0, flow: 0, client: none, contacted: none, name: String::new() }
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u8(self.kind as u8);
        out.put_u64(self.generation);
        out.put_u64(self.flow);
        for address in [self.client, self.contacted] {
            out.put_slice(&octets(address));
            out.put_u16(address.port());
        }
        out.put_u8(self.name.len() as u8);
        out.put_slice(self.name.as_bytes());
        out
    }

    /// Returns the header and the bytes after it.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(Self, &[u8])> {
        let (fixed, rest) = bytes.split_at_checked(FIXED_BYTES)?;
        let mut fixed = fixed.strip_prefix(&MAGIC)?;
        let kind = fixed.get_u8();
        let kinds = [Kind::Status, Kind::Connect, Kind::Datagram, Kind::StartTls];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind)?;
        let generation = fixed.get_u64();
        let flow = fixed.get_u64();
        let mut address = || canonical((Ipv6Addr::from(fixed.get_u128()), fixed.get_u16()).into());
        let client = address();
        let contacted = address();
        let (name, rest) = rest.split_at_checked(fixed.get_u8().into())?;
        let name = String::from_utf8(name.to_vec()).ok()?;
        Some((Self { kind, generation, flow, client, contacted, name }, rest))
    }

    /// Reads a header and nothing after it.
    pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut bytes = vec![0; FIXED_BYTES];
        stream.read_exact(&mut bytes).await?;
        bytes.resize(FIXED_BYTES + usize::from(bytes[FIXED_BYTES - 1]), 0);
        stream.read_exact(&mut bytes[FIXED_BYTES..]).await?;
        Self::decode(&bytes).map(|(header, _)| header).ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Encodes the addresses as a PROXY protocol version 2 header for TCP.
    pub(crate) fn proxy_v2(&self) -> Vec<u8> {
        let is_v4 = self.client.is_ipv4() && self.contacted.is_ipv4();
        let (family, skip) = if is_v4 { (0x11, 12) } else { (0x21, 0) };
        let mut out = b"\r\n\r\n\0\r\nQUIT\n\x21".to_vec();
        out.put_u8(family);
        out.put_u16(2 * (16 - skip as u16) + 4);
        out.put_slice(&octets(self.client)[skip..]);
        out.put_slice(&octets(self.contacted)[skip..]);
        out.put_u16(self.client.port());
        out.put_u16(self.contacted.port());
        out
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_header_round_trips_and_no_prefix_of_it_decodes(
            (generation, flow) in any::<(u64, u64)>(),
            addresses in any::<[SocketAddr; 2]>(),
            name in ".{0,60}",
            payload in any::<Vec<u8>>(),
        ) {
            let [client, contacted] = addresses.map(canonical);
            let header = Header { kind: Kind::Datagram, generation, flow, client, contacted, name };
            let encoded = header.encode();
            prop_assert!((0..encoded.len()).all(|cut| Header::decode(&encoded[..cut]).is_none()));
            let datagram = [encoded, payload.clone()].concat();
            prop_assert_eq!(Header::decode(&datagram), Some((header, &payload[..])));
        }
    }
}
