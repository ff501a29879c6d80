//! Key files and passphrases, as users supply them.

use std::{fmt, fs::File, io::Read as _, path::Path};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{aead, backend::stretch};

const KEY_BYTES_MIN: usize = 32;
const SECRET_BYTES_MAX: usize = 64 << 10;

/// How a key is derived from a [`Secret`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SecretKind {
    /// Random bytes, which need no stretching.
    KeyFile,
    /// Text, which is stretched with Argon2id.
    Passphrase,
}

impl fmt::Display for SecretKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::KeyFile => "key file",
            Self::Passphrase => "passphrase",
        })
    }
}

/// Why a key file or a passphrase is unusable. The message never contains the secret or its path.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct SecretError {
    /// The problem.
    pub message: String,
    /// The suggested next step.
    pub hint: Option<&'static str>,
}

/// A key file's content or a passphrase, which opens an encrypted volume or backup repository.
#[derive(Clone)]
pub struct Secret {
    kind: SecretKind,
    bytes: Zeroizing<Vec<u8>>,
}

/// Omits the secret.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").field("kind", &self.kind).finish_non_exhaustive()
    }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark.
fn text(content: &[u8]) -> Option<String> {
    let utf16 = |units: &[[u8; 2]], unit: fn([u8; 2]) -> u16| {
        String::from_utf16(&units.iter().copied().map(unit).collect::<Vec<_>>()).ok()
    };
    match content.as_chunks::<2>() {
        ([[0xff, 0xfe], units @ ..], []) => utf16(units, u16::from_le_bytes),
        ([[0xfe, 0xff], units @ ..], []) => utf16(units, u16::from_be_bytes),
        _ => Some(str::from_utf8(content).ok()?.trim_start_matches('\u{feff}').to_owned()),
    }
}

impl Secret {
    /// Takes a secret from a file's or a variable's content, without what editors and shells add to text.
    pub fn new(kind: SecretKind, content: &[u8]) -> Result<Self, SecretError> {
        let invalid =
            |problem: &str| SecretError { message: format!("the {kind} {problem}"), hint: None };
        if cfg!(not(feature = "encryption")) {
            return Err(invalid(
                "cannot be used; build tidewater-client with the feature `encryption`",
            ));
        }
        if content.len() > SECRET_BYTES_MAX {
            return Err(invalid("is longer than 64 KiB"));
        }
        let bytes: Vec<u8> = match (kind, text(content)) {
            (SecretKind::KeyFile, Some(text)) if text.is_ascii() => {
                text.bytes().filter(|byte| !byte.is_ascii_whitespace()).collect()
            }
            (SecretKind::KeyFile, _) => content.to_vec(),
            (SecretKind::Passphrase, Some(text)) => match text.trim_matches(['\r', '\n']) {
                line if line.trim().is_empty() => return Err(invalid("is empty")),
                line if line.contains(['\r', '\n']) => return Err(invalid("has several lines")),
                line => line.into(),
            },
            (SecretKind::Passphrase, None) => return Err(invalid("is not UTF-8 text")),
        };
        if kind == SecretKind::KeyFile && bytes.len() < KEY_BYTES_MIN {
            let hint = Some("`head -c 32 /dev/urandom | base64` prints a new key");
            return Err(SecretError { hint, ..invalid("is shorter than 32 bytes") });
        }
        Ok(Self { kind, bytes: bytes.into() })
    }

    /// Reads a secret from a file or a pipe. Errors omit the path, in case the user passed the secret itself.
    pub fn read(kind: SecretKind, path: &Path) -> Result<Self, SecretError> {
        let mut content = Zeroizing::new(Vec::new());
        File::open(path)
            .and_then(|file| file.take(SECRET_BYTES_MAX as u64 + 1).read_to_end(&mut content))
            .map_err(|e| SecretError {
                message: format!("cannot read the {kind}: {e}"),
                hint: None,
            })?;
        Self::new(kind, &content)
    }

    /// Returns whether this is a key file or a passphrase.
    pub fn kind(&self) -> SecretKind {
        self.kind
    }

    /// The secret itself, for passing it to another process.
    #[doc(hidden)]
    pub fn expose(&self) -> &[u8] {
        &self.bytes
    }

    /// The key that encrypts the master key.
    pub(super) async fn wrapping_key(&self, salt: [u8; 32]) -> Zeroizing<Vec<u8>> {
        if self.kind == SecretKind::KeyFile {
            return aead::derive(&self.bytes, &salt, "key file").to_vec().into();
        }
        let passphrase = self.bytes.clone();
        let hash = move || stretch(&passphrase, &salt);
        tokio::task::spawn_blocking(hash).await.expect("hashing does not panic").into()
    }
}
