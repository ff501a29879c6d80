//! Encrypts the datagrams between a redirector and a gate, with keys from the TLS session of their subscription.

use std::{
    io,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

use bytes::{Buf as _, BufMut as _};
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;
use zeroize::Zeroizing;

const MAGIC: [u8; 4] = *b"TWG2";
/// The magic number, the redirector's id and the sequence number, which are authenticated but not encrypted.
const PREFIX_BYTES: usize = 20;
const KEY_BYTES: usize = 32;
const EXPORTER_LABEL: &[u8] = b"EXPORTER-tidewater-gate-datagrams";
/// A datagram is accepted if it was overtaken by fewer than this many others.
const WINDOW: usize = 1_024;

/// The keys and sequence numbers of one end of a subscription.
pub(crate) struct Cipher {
    redirector: u64,
    sealing: LessSafeKey,
    opening: LessSafeKey,
    sent: AtomicU64,
    /// The highest accepted sequence number for each remainder modulo [`WINDOW`]. The numbers start at 1.
    accepted: Vec<AtomicU64>,
}

/// The id of the redirector whose keys protect `datagram`, or `None` if the datagram is not encrypted.
pub(crate) fn redirector_of(datagram: &[u8]) -> Option<u64> {
    datagram.strip_prefix(&MAGIC)?.try_get_u64().ok()
}

fn nonce(sequence: u64) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[NONCE_LEN - 8..].copy_from_slice(&sequence.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

impl Cipher {
    /// Derives one key per direction. Call it only once per session, or sequence numbers would repeat.
    pub(crate) fn derive(tls: &TlsStream<TcpStream>, redirector: u64) -> io::Result<Self> {
        let mut keys = Zeroizing::new([0; 2 * KEY_BYTES]);
        let exported = match tls {
            TlsStream::Client(tls) => {
                tls.get_ref().1.export_keying_material(&mut keys[..], EXPORTER_LABEL, None)
            }
            TlsStream::Server(tls) => {
                tls.get_ref().1.export_keying_material(&mut keys[..], EXPORTER_LABEL, None)
            }
        };
        let (to_gate, from_gate) = exported.map_err(io::Error::other)?.split_at(KEY_BYTES);
        Ok(match tls {
            TlsStream::Client(_) => Self::new(redirector, to_gate, from_gate),
            TlsStream::Server(_) => Self::new(redirector, from_gate, to_gate),
        })
    }

    fn new(redirector: u64, sealing: &[u8], opening: &[u8]) -> Self {
        // AES-GCM would need new keys after some millions of datagrams.
        let key = |bytes| {
            LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, bytes).expect("a key of 32 bytes"))
        };
        Self {
            redirector,
            sealing: key(sealing),
            opening: key(opening),
            sent: AtomicU64::new(0),
            accepted: (0..WINDOW).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    pub(crate) fn seal(&self, plaintext: &[u8]) -> Vec<u8> {
        let sequence = self.sent.fetch_add(1, Relaxed) + 1;
        let mut datagram =
            Vec::with_capacity(PREFIX_BYTES + plaintext.len() + CHACHA20_POLY1305.tag_len());
        datagram.put_slice(&MAGIC);
        datagram.put_u64(self.redirector);
        datagram.put_u64(sequence);
        datagram.put_slice(plaintext);
        let (prefix, body) = datagram.split_at_mut(PREFIX_BYTES);
        let tag = self.sealing.seal_in_place_separate_tag(nonce(sequence), Aad::from(prefix), body);
        datagram.put_slice(tag.expect("a datagram is far below the cipher's limit").as_ref());
        datagram
    }

    /// Decrypts a datagram in place. Returns `None` if it is forged, corrupt or a repetition.
    pub(crate) fn open<'a>(&self, datagram: &'a mut [u8]) -> Option<&'a [u8]> {
        let (prefix, body) = datagram.split_at_mut_checked(PREFIX_BYTES)?;
        let sequence = (&prefix[PREFIX_BYTES - 8..]).get_u64();
        let plaintext =
            self.opening.open_in_place(nonce(sequence), Aad::from(prefix), body).ok()?;
        // Only an authentic number is recorded, so that a forged one cannot block later datagrams.
        let highest = self.accepted[sequence as usize % WINDOW].fetch_max(sequence, Relaxed);
        (sequence > highest).then_some(plaintext)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn pair() -> (Cipher, Cipher) {
        let (up, down) = ([1; KEY_BYTES], [2; KEY_BYTES]);
        (Cipher::new(7, &up, &down), Cipher::new(7, &down, &up))
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn a_changed_truncated_or_reflected_datagram_is_dropped_and_blocks_nothing(
            payload in any::<Vec<u8>>(),
            at in any::<prop::sample::Index>(),
            flipped in 1_u8..,
        ) {
            let (redirector, gate) = pair();
            let mut sealed = redirector.seal(&payload);
            prop_assert_eq!(redirector_of(&sealed), Some(7));
            let at = at.index(sealed.len());
            let mut changed = sealed.clone();
            changed[at] ^= flipped;
            prop_assert!(gate.open(&mut changed).is_none());
            prop_assert!(gate.open(&mut sealed.clone()[..at]).is_none());
            prop_assert!(redirector.open(&mut sealed.clone()).is_none());
            prop_assert_eq!(gate.open(&mut sealed), Some(&payload[..]));
        }

        #[test]
        fn a_datagram_is_accepted_at_most_once_in_any_order(
            arrivals in prop::collection::vec((0_usize..3, 0_usize..8), 0..100),
        ) {
            let (redirector, gate) = pair();
            let mut seen = BTreeSet::new();
            for (round, offset) in arrivals {
                let index = round * WINDOW + offset;
                redirector.sent.store(index as u64, Relaxed);
                let is_accepted = gate.open(&mut redirector.seal(b"x")).is_some();
                let is_recent = seen.last().is_none_or(|last| index + WINDOW > *last);
                if !seen.insert(index) {
                    prop_assert!(!is_accepted, "a repetition was accepted");
                } else if is_recent {
                    prop_assert!(is_accepted, "a datagram within the window was dropped");
                }
            }
        }
    }
}
