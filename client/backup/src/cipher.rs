//! Names, encrypts and authenticates a repository's files. docs/adr/0019-encrypted-backup-repositories.md has the
//! threat model.

use std::{fmt, sync::Arc};

use blake3::Hash;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
    rand::{SecureRandom as _, SystemRandom},
};

const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
const LENGTH_BYTES: usize = 4;
const PADDING_STEP_MIN: usize = 4096;
/// Room for zstd's framing, so that an incompressible chunk does not reach the next step.
const PADDING_SLACK: usize = 256;

pub(crate) fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}

/// HKDF-SHA-256.
pub(crate) fn derive(secret: &[u8], salt: &[u8], purpose: &str) -> [u8; 32] {
    let (mut key, info) = ([0; 32], [b"tidewater backup ".as_slice(), purpose.as_bytes()]);
    let extracted = Salt::new(HKDF_SHA256, salt).extract(secret);
    let filled = extracted.expand(&info, HKDF_SHA256).and_then(|output| output.fill(&mut key));
    filled.expect("the length is that of SHA-256");
    key
}

/// Each message has a key of its own. The nonce can therefore be fixed, and GCM's limits per key are never approached.
fn message_key(key: &[u8], salt: &[u8]) -> (LessSafeKey, Nonce) {
    let key = UnboundKey::new(&AES_256_GCM, &derive(key, salt, "message"));
    let key = LessSafeKey::new(key.expect("the length is that of AES-256"));
    (key, Nonce::assume_unique_for_key([0; NONCE_LEN]))
}

/// Encrypts `data` in place, and binds it to `context`.
pub(crate) fn encrypt(key: &[u8], context: &[u8], mut data: Vec<u8>) -> Vec<u8> {
    let salt = random();
    let (key, nonce) = message_key(key, &salt);
    let sealed = key.seal_in_place_append_tag(nonce, Aad::from(context), &mut data);
    sealed.expect("files are far shorter than GCM's limit");
    data.extend(salt);
    data
}

/// Returns `None` unless [`encrypt`] produced `data` with this key and context.
pub(crate) fn decrypt(key: &[u8], context: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>> {
    let (sealed, salt) = data.split_last_chunk_mut::<SALT_BYTES>()?;
    let (key, nonce) = message_key(key, salt);
    let len = key.open_in_place(nonce, Aad::from(context), sealed).ok()?.len();
    data.truncate(len);
    Some(data)
}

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
        data.reserve_exact(padding.len() + LENGTH_BYTES + TAG_BYTES + SALT_BYTES);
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
