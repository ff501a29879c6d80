//! The text of a join token, and the values derived from its secret.
//!
//! HKDF-SHA256 turns the secret into the token's public id, the proof that a machine presents, and the AES-256-GCM key
//! of the sealed TLS directory. The cluster sees the first two, so it can check a machine but not open the directory.

use std::collections::BTreeMap;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use prost::Message as _;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    digest::{SHA256, digest},
    hkdf::{HKDF_SHA256, Salt},
};
use tidewater_base::failure::{Code, Failure};
use tidewater_proto::tls::Role;

/// Names the format, and lets secret scanners recognise a token.
const PREFIX: &str = "twjoin1_";
const SECRET_BYTES: usize = 32;
const CHECKSUM_BYTES: usize = 4;
const ID_BYTES: usize = 6;

/// The files of a TLS directory, by name.
pub type Files = BTreeMap<String, String>;

/// Everything that a new machine needs. `Debug` shows only the id.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
#[expect(clippy::struct_excessive_bools, reason = "the fields are a wire format")]
pub struct Token {
    /// From [`new_secret`].
    #[prost(bytes = "vec", tag = "1")]
    pub secret: Vec<u8>,
    /// The SHA-256 hash of each trusted CA certificate.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub pins: Vec<Vec<u8>>,
    /// Addresses of the meta nodes.
    #[prost(string, repeated, tag = "3")]
    pub endpoints: Vec<String>,
    /// Name in the certificate. It may be empty if the token `enrols`.
    #[prost(string, tag = "4")]
    pub name: String,
    /// Role in the certificate.
    #[prost(string, tag = "5")]
    pub role: String,
    /// Whether the machine becomes a voting meta node.
    #[prost(bool, tag = "6")]
    pub runs_meta: bool,
    /// Whether the machine stores replicas.
    #[prost(bool, tag = "7")]
    pub runs_chunkserver: bool,
    /// Whether the meta node is a witness.
    #[prost(bool, tag = "8")]
    pub is_witness: bool,
    /// Whether each machine has its own keys certified, instead of fetching a sealed directory.
    #[prost(bool, tag = "10")]
    pub enrols: bool,
    /// Whether the token only replaces the certificates of an existing host.
    #[prost(bool, tag = "11")]
    pub rejoins: bool,
    /// Whether an enrolled meta node votes even if the cluster has enough voters.
    #[prost(bool, tag = "12")]
    pub always_votes: bool,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({})", self.id())
    }
}

/// The hash of pins and of the proof.
pub fn sha256(bytes: &[u8]) -> Vec<u8> {
    digest(&SHA256, bytes).as_ref().to_vec()
}

/// A value from a cryptographically secure generator.
pub fn new_secret() -> Vec<u8> {
    rand::random::<[u8; SECRET_BYTES]>().to_vec()
}

impl Token {
    /// Parses a pasted token. Line breaks, surrounding quotes and a leading `tidewater join` are ignored.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let invalid = |why: &str| {
            Failure::new(Code::Usage, format!("invalid join token: {why}"))
                .hint("paste the whole word that `tidewater join-token create` printed")
        };
        let text: String = text.split_whitespace().collect();
        let Some((_, body)) = text.split_once(PREFIX) else {
            return Err(invalid(&format!("it does not start with {PREFIX}")));
        };
        let bytes = URL_SAFE_NO_PAD.decode(body.trim_end_matches(['"', '\''])).unwrap_or_default();
        let checked = bytes.split_last_chunk::<CHECKSUM_BYTES>();
        let checked = checked.filter(|(payload, checksum)| sha256(payload).starts_with(*checksum));
        let token = checked.and_then(|(payload, _)| Self::decode(payload).ok());
        let is_complete = |token: &Self| {
            token.secret.len() == SECRET_BYTES
                && !(token.pins.is_empty() || token.endpoints.is_empty())
                && (token.enrols || !token.name.is_empty())
                && Role::ALL.iter().any(|role| role.name() == token.role)
        };
        token.filter(is_complete).ok_or_else(|| invalid("it is incomplete or mistyped"))
    }

    /// The word that an administrator hands over. It contains the secret.
    pub fn text(&self) -> String {
        let mut bytes = self.encode_to_vec();
        let checksum = sha256(&bytes);
        bytes.extend(&checksum[..CHECKSUM_BYTES]);
        format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }

    pub(crate) fn is_server(&self) -> bool {
        self.role == Role::Server.name()
    }

    fn derive(&self, purpose: &str) -> [u8; 32] {
        let key = Salt::new(HKDF_SHA256, PREFIX.as_bytes()).extract(&self.secret);
        let info = [purpose.as_bytes()];
        let mut derived = [0; 32];
        let filled = key.expand(&info, HKDF_SHA256).and_then(|output| output.fill(&mut derived));
        filled.expect("SHA-256 has 32 bytes");
        derived
    }

    /// The public id, under which the cluster lists the token.
    pub fn id(&self) -> String {
        let id =
            self.derive("id")[..ID_BYTES].iter().fold(0, |id, &byte| id << 8 | u64::from(byte));
        format!("{id:012x}")
    }

    /// The value that a machine presents. The cluster stores only its hash.
    pub fn proof(&self) -> Vec<u8> {
        self.derive("proof").to_vec()
    }

    fn key(&self) -> LessSafeKey {
        LessSafeKey::new(
            UnboundKey::new(&AES_256_GCM, &self.derive("seal")).expect("a 32-byte key"),
        )
    }

    /// Encrypts `files`, and binds them to every field of the token.
    pub fn seal(&self, files: &Files) -> String {
        let nonce: [u8; NONCE_LEN] = rand::random();
        let mut bytes = serde_json::to_vec(files).expect("strings serialize");
        let unique = Nonce::assume_unique_for_key(nonce);
        let bound = Aad::from(self.encode_to_vec());
        self.key().seal_in_place_append_tag(unique, bound, &mut bytes).expect("far below 64 GiB");
        URL_SAFE_NO_PAD.encode([nonce.as_slice(), bytes.as_slice()].concat())
    }

    /// Returns `None` unless `sealed` was sealed by this token, and holds only plain file names.
    pub(crate) fn open(&self, sealed: &str) -> Option<Files> {
        let mut bytes = URL_SAFE_NO_PAD.decode(sealed).ok()?;
        let (nonce, rest) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        let bound = Aad::from(self.encode_to_vec());
        let plain = self.key().open_in_place(nonce, bound, rest).ok()?;
        let files: Files = serde_json::from_slice(plain).ok()?;
        files.keys().all(|name| !name.contains('/') && !name.starts_with('.')).then_some(files)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn token() -> impl Strategy<Value = Token> {
        (any::<[u8; SECRET_BYTES]>(), ".{1,20}", any::<bool>()).prop_map(
            |(secret, name, runs_meta)| Token {
                secret: secret.to_vec(),
                pins: vec![sha256(b"ca")],
                endpoints: vec!["10.0.0.1:7400".to_owned(), "[fd00::2]:7400".to_owned()],
                name,
                role: "server".to_owned(),
                runs_meta,
                runs_chunkserver: true,
                ..Token::default()
            },
        )
    }

    proptest! {
        #[test]
        fn a_token_survives_pasting_but_not_truncation_or_a_typo(token in token(), at in any::<prop::sample::Index>()) {
            let text = token.text();
            let (head, tail) = text.split_at(at.index(text.len()));
            for pasted in [format!("\u{feff}{head}\r\n  {tail}\n"), format!("tidewater join '{text}'")] {
                prop_assert_eq!(Token::parse(&pasted).ok(), Some(token.clone()));
            }
            let typo = if tail.starts_with('x') { 'y' } else { 'x' };
            let mistyped = format!("{head}{typo}{}", &tail[1..]);
            prop_assert!(Token::parse(head).is_err() && Token::parse(&mistyped).is_err());
        }

        #[test]
        fn only_the_unchanged_token_opens_its_files(token in token()) {
            let files = Files::from([("server-key.pem".to_owned(), "PRIVATE KEY".to_owned())]);
            let sealed = token.seal(&files);
            prop_assert_eq!(token.open(&sealed), Some(files));
            let from_proof = Token { secret: token.proof(), ..token.clone() };
            let promoted = Token { runs_meta: !token.runs_meta, ..token.clone() };
            prop_assert_eq!((from_proof.open(&sealed), promoted.open(&sealed)), (None, None));
            let escaping = token.seal(&Files::from([("../key".to_owned(), String::new())]));
            prop_assert_eq!(token.open(&escaping), None);
        }
    }
}
