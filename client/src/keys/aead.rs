//! Key derivation and authenticated encryption, for key slots and for the files of a backup repository.

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
    rand::{SecureRandom as _, SystemRandom},
};

const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
/// The bytes that [`encrypt`] adds.
pub const OVERHEAD_BYTES: usize = TAG_BYTES + SALT_BYTES;

pub(super) fn random() -> [u8; 32] {
    let mut bytes = [0; 32];
    SystemRandom::new().fill(&mut bytes).expect("the kernel provides random bytes");
    bytes
}

/// HKDF-SHA-256. The prefix of the purpose is part of the stored format, also for volumes.
pub fn derive(secret: &[u8], salt: &[u8], purpose: &str) -> [u8; 32] {
    let mut key = [0; 32];
    let info = [b"tidewater backup ".as_slice(), purpose.as_bytes()];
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
pub fn encrypt(key: &[u8], context: &[u8], mut data: Vec<u8>) -> Vec<u8> {
    let salt = random();
    let (key, nonce) = message_key(key, &salt);
    let sealed = key.seal_in_place_append_tag(nonce, Aad::from(context), &mut data);
    sealed.expect("files are far shorter than GCM's limit");
    data.extend(salt);
    data
}

/// Returns `None` unless [`encrypt`] produced `data` with this key and context.
pub fn decrypt(key: &[u8], context: &[u8], mut data: Vec<u8>) -> Option<Vec<u8>> {
    let (sealed, salt) = data.split_last_chunk_mut::<SALT_BYTES>()?;
    let (key, nonce) = message_key(key, salt);
    let len = key.open_in_place(nonce, Aad::from(context), sealed).ok()?.len();
    data.truncate(len);
    Some(data)
}
