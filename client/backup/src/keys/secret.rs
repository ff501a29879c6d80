//! The client's [`Secret`](keys::Secret), with this crate's error type.

use std::{fmt, path::Path};

use tidewater_client::keys::{self, SecretError, SecretKind};

use crate::{Error, ErrorKind};

/// Opens an encrypted repository.
#[derive(Clone)]
pub struct Secret(pub(crate) keys::Secret);

/// Omits the secret.
impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl From<keys::Secret> for Secret {
    fn from(secret: keys::Secret) -> Self {
        Self(secret)
    }
}

impl From<SecretError> for Error {
    fn from(error: SecretError) -> Self {
        Self { hint: error.hint.map(str::to_owned), ..Self::new(ErrorKind::Invalid, error.message) }
    }
}

impl Secret {
    /// Takes a secret from a file's or a variable's content, without what editors and shells add to text.
    pub fn new(kind: SecretKind, content: &[u8]) -> Result<Self, Error> {
        Ok(Self(keys::Secret::new(kind, content)?))
    }

    /// Whether this is a key file or a passphrase.
    pub fn kind(&self) -> SecretKind {
        self.0.kind()
    }

    /// The secret itself, for passing it to another process.
    pub fn expose(&self) -> &[u8] {
        self.0.expose()
    }

    /// Reads a secret from a file or a pipe. Errors omit the path, in case the user passed the secret itself.
    pub fn read(kind: SecretKind, path: &Path) -> Result<Self, Error> {
        Ok(Self(keys::Secret::read(kind, path)?))
    }
}
