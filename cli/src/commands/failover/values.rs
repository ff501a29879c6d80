//! Argument types of the agent and the redirector.

use std::{fmt::Display, path::PathBuf, str::FromStr};

use tidewater_proto::{host_name, rpc};

/// The options of every command that runs agents.
#[derive(Debug, clap::Args)]
pub(crate) struct InstanceFlags {
    /// Id of this instance [default: the host name]
    #[arg(long, default_value_t = host_name::current(), hide_default_value = true)]
    pub(crate) instance: String,
    /// Directory with the keys of encrypted volumes, as VOLUME.key or VOLUME.passphrase
    #[arg(long, value_name = "DIR")]
    pub(crate) key_dir: Option<PathBuf>,
    /// Host of this instance [default: the host name]
    #[arg(long)]
    host: Option<String>,
    /// Rack of this instance
    #[arg(long, default_value = "")]
    rack: String,
    /// Zone of this instance
    #[arg(long, default_value = "")]
    zone: String,
    /// Region of this instance
    #[arg(long, default_value = "")]
    region: String,
}

impl InstanceFlags {
    pub(crate) fn topology(&self) -> rpc::Topology {
        rpc::Topology {
            host: self.host.clone().unwrap_or_else(host_name::current),
            rack: self.rack.clone(),
            zone: self.zone.clone(),
            region: self.region.clone(),
        }
    }
}

/// An argument of the form `NAME=VALUE`.
#[derive(Clone, Debug)]
pub(super) struct Named<T> {
    pub(super) name: String,
    pub(super) value: T,
}

impl<T: FromStr<Err: Display>> FromStr for Named<T> {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
        Ok(Self { name: name.to_owned(), value: value.parse().map_err(|e| format!("{e}"))? })
    }
}

/// Converts arguments to the pairs that the libraries take.
pub(super) fn pairs<T: Into<U>, U>(list: Vec<Named<T>>) -> Vec<(String, U)> {
    list.into_iter().map(|named| (named.name, named.value.into())).collect()
}

/// Bytes written with the escapes `\r`, `\n`, `\\` and `\xNN`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Escaped(Vec<u8>);

impl FromStr for Escaped {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut bytes = Vec::new();
        let mut rest = text.as_bytes();
        loop {
            let (byte, len) = match rest {
                [] => return Ok(Self(bytes)),
                [b'\\', b'r', ..] => (Some(b'\r'), 2),
                [b'\\', b'n', ..] => (Some(b'\n'), 2),
                [b'\\', b'\\', ..] => (Some(b'\\'), 2),
                [b'\\', b'x', high, low, ..] => {
                    (hex::decode([*high, *low]).ok().map(|bytes| bytes[0]), 4)
                }
                [byte, ..] => (Some(*byte).filter(|&byte| byte != b'\\'), 1),
            };
            bytes.push(byte.ok_or(r"the escapes are \r, \n, \\ and \xNN")?);
            rest = &rest[len..];
        }
    }
}

impl From<Escaped> for Vec<u8> {
    fn from(escaped: Escaped) -> Self {
        escaped.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_can_be_escaped_and_bad_escapes_are_refused() {
        for byte in 0..=u8::MAX {
            let parsed = format!(r"é\x{byte:02x}\r\n\\").parse();
            assert_eq!(parsed, Ok(Escaped(vec![0xc3, 0xa9, byte, b'\r', b'\n', b'\\'])));
        }
        for bad in [r"\", r"\q", r"\x1", r"\xzz", r"\x+1"] {
            assert!(bad.parse::<Escaped>().is_err(), "{bad}");
        }
    }
}
