//! Key slots. Each holds a random master key, encrypted for one secret. docs/reference/formats.md has the format.

use std::{
    collections::BTreeSet,
    fmt,
    time::{SystemTime, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    aead,
    backend::{from_json, json},
    secret::{Secret, SecretKind},
};

/// The most keys of a volume or a repository.
pub const KEYS_MAX: usize = 32;
const LABEL_BYTES_MAX: usize = 128;

mod encoded {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, T: TryFrom<Vec<u8>>>(
        from: D,
    ) -> Result<T, D::Error> {
        let bytes = STANDARD.decode(String::deserialize(from)?).map_err(D::Error::custom)?;
        T::try_from(bytes).map_err(|_| D::Error::custom("wrong length"))
    }
}

/// A random id of 16 hexadecimal digits.
pub fn new_id() -> String {
    format!("{:016x}", rand::random::<u64>())
}

/// Returns the reason if a key cannot have this label.
pub fn check_label(label: &str) -> Result<(), String> {
    if label.len() > LABEL_BYTES_MAX || label.contains(char::is_control) {
        return Err(format!("a label must be one line of at most {LABEL_BYTES_MAX} bytes"));
    }
    Ok(())
}

/// Describes a secret that opens a volume or a repository.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Key {
    /// Random, and unrelated to the secret.
    pub id: String,
    /// `None` if the key is damaged, in which case the label and the time are unknown too.
    pub kind: Option<SecretKind>,
    /// The operator's description. Empty in a list that was made without a secret.
    pub label: String,
    /// Unix milliseconds, or 0 if the label is unknown.
    pub created_ms: u64,
    /// Whether the caller has used this key.
    pub is_current: bool,
}

#[derive(Default, Serialize, Deserialize)]
struct Details {
    label: String,
    created_ms: u64,
}

/// The stored form of a key.
#[derive(Clone, Serialize, Deserialize)]
pub struct Slot {
    /// Identifies the master key. It is also a repository's id.
    #[serde(rename = "repository")]
    pub master_id: String,
    /// See [`Key::id`].
    pub id: String,
    /// The kind of secret that opens the slot.
    pub kind: SecretKind,
    #[serde(with = "encoded")]
    salt: [u8; 32],
    #[serde(with = "encoded")]
    master: Vec<u8>,
    /// Encrypted under the master key and bound to all other fields, so that any key's holder can check the slot.
    #[serde(with = "encoded")]
    details: Vec<u8>,
}

impl Slot {
    async fn new(master_id: String, master: &[u8], secret: &Secret, label: &str) -> Self {
        let id = new_id();
        let kind = secret.kind();
        let salt = aead::random();
        let mut slot = Self { master_id, id, kind, salt, master: Vec::new(), details: Vec::new() };
        let key = secret.wrapping_key(salt).await;
        slot.master = aead::encrypt(&key, &slot.header(), master.to_vec());
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let details = Details { label: label.to_owned(), created_ms: now.as_millis() as u64 };
        slot.details = aead::encrypt(master, &slot.fields(), json(&details).into_bytes());
        slot
    }

    fn header(&self) -> Vec<u8> {
        json(&(&self.master_id, &self.id, self.kind)).into_bytes()
    }

    fn fields(&self) -> Vec<u8> {
        [self.header().as_slice(), &self.salt, &self.master].concat()
    }
}

/// The master key, and the slot that it came from.
pub struct Unlocked {
    master: Zeroizing<Vec<u8>>,
    /// The slot that the secret has opened.
    pub slot: Slot,
}

/// Omits the master key.
impl fmt::Debug for Unlocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Unlocked").field("key", &self.slot.id).finish_non_exhaustive()
    }
}

impl Unlocked {
    /// Generates a master key, its id and its first slot.
    pub async fn generate(secret: &Secret) -> Self {
        let master = Zeroizing::new(aead::random().to_vec());
        Self { slot: Slot::new(new_id(), &master, secret, "").await, master }
    }

    /// Tries `secret` on those `slots` that belong to one master key.
    pub async fn find(mut slots: Vec<&Slot>, master_id: &str, secret: &Secret) -> Option<Self> {
        let mut distinct = BTreeSet::new();
        slots.retain(|slot| {
            (slot.master_id == master_id && slot.kind == secret.kind())
                && distinct.insert(slot.fields())
        });
        // Bounds the work that a server can cause. Concurrent additions to a repository can exceed KEYS_MAX.
        slots.truncate(2 * KEYS_MAX);
        for slot in slots {
            let key = secret.wrapping_key(slot.salt).await;
            if let Some(master) = aead::decrypt(&key, &slot.header(), slot.master.clone()) {
                return Some(Self { master: master.into(), slot: slot.clone() });
            }
        }
        None
    }

    /// The master key, from which the keys for data are derived.
    pub fn master(&self) -> &[u8] {
        &self.master
    }

    /// Wraps the master key for another secret.
    pub async fn new_slot(&self, secret: &Secret, label: &str) -> Slot {
        Slot::new(self.slot.master_id.clone(), &self.master, secret, label).await
    }

    fn details(&self, slot: &Slot) -> Option<Details> {
        let details = aead::decrypt(&self.master, &slot.fields(), slot.details.clone())?;
        from_json(&details)
    }

    /// Whether a holder of the master key has written the slot.
    pub fn is_authentic(&self, slot: &Slot) -> bool {
        self.details(slot).is_some()
    }

    /// Describes the key `id`, whose `slot` is `None` if it is malformed.
    pub fn describe(&self, id: &str, slot: Option<&Slot>) -> Key {
        let (kind, details) = slot.and_then(|s| Some((s.kind, self.details(s)?))).unzip();
        let Details { label, created_ms } = details.unwrap_or_default();
        Key { id: id.to_owned(), kind, label, created_ms, is_current: id == self.slot.id }
    }
}
