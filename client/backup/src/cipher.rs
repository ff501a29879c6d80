//! Names, encrypts and authenticates a repository's files. docs/adr/0019-encrypted-backup-repositories.md has the
//! threat model.

use std::{fmt, sync::Arc};

use blake3::Hash;
use tidewater_client::keys::aead::{OVERHEAD_BYTES, decrypt, derive, encrypt};

const LENGTH_BYTES: usize = 4;
const PADDING_STEP_MIN: usize = 4096;
/// Room for zstd's framing, so that an incompressible chunk does not reach the next step.
const PADDING_SLACK: usize = 256;

/// Rounds up to one of at most 16 lengths per doubling, because an exact compressed size could identify a chunk.
pub(crate) fn padded_len(len: usize) -> usize {
    let len = len.saturating_sub(PADDING_SLACK).max(1);
    len.next_multiple_of((len.next_power_of_two() / 32).max(PADDING_STEP_MIN)) + PADDING_SLACK
}

struct Subkeys {
    files: [u8; 32],
    objects: [u8; 32],
    /// Separate from `objects`, or a chunk with chosen content would reveal the name for that content.
    names: [u8; 32],
}

/// The default is that of an unencrypted repository: it uses plain hashes, and leaves files unchanged.
#[derive(Clone, Default)]
pub(crate) struct Cipher(Option<Arc<Subkeys>>);

/// Omits the keys.
impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Cipher").field(&self.0.is_some()).finish()
    }
}

impl Cipher {
    pub(crate) fn new(master: &[u8]) -> Self {
        let [files, objects, names] =
            ["files", "objects", "names"].map(|purpose| derive(master, &[], purpose));
        Self(Some(Arc::new(Subkeys { files, objects, names })))
    }

    /// The hash that names a chunk or an index.
    pub(crate) fn hash(&self, data: &[u8]) -> Hash {
        match &self.0 {
            Some(keys) => blake3::keyed_hash(&keys.objects, data),
            None => blake3::hash(data),
        }
    }

    /// The hash in the name of any other file.
    pub(crate) fn name(&self, data: &[u8]) -> Hash {
        match &self.0 {
            Some(keys) => blake3::keyed_hash(&keys.names, data),
            None => blake3::hash(data),
        }
    }

    /// Returns the stored form of a file, which is valid only at `path` in this repository.
    pub(crate) fn seal(&self, path: &str, mut data: Vec<u8>) -> Vec<u8> {
        let Some(keys) = &self.0 else { return data };
        let len = data.len();
        let padding = vec![0; padded_len(len) - len];
        data.reserve_exact(padding.len() + LENGTH_BYTES + OVERHEAD_BYTES);
        data.extend_from_slice(&padding);
        data.extend((len as u32).to_le_bytes());
        encrypt(&keys.files, path.as_bytes(), data)
    }

    /// Returns a file's content, or `None` if the file is not authentic.
    pub(crate) fn open(&self, path: &str, stored: Vec<u8>) -> Option<Vec<u8>> {
        let Some(keys) = &self.0 else { return Some(stored) };
        let mut data = decrypt(&keys.files, path.as_bytes(), stored)?;
        let len = u32::from_le_bytes(*data.last_chunk()?);
        data.truncate(len as usize);
        Some(data)
    }
}
