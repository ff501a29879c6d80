//! The calls into the libraries that only the feature `encryption` provides.

use serde::{Serialize, de::DeserializeOwned};

pub(crate) use super::xts::Xts;

/// Derives a key from a passphrase. The costs are part of the format, so a provider cannot change them.
pub(super) fn stretch(passphrase: &[u8], salt: &[u8]) -> Vec<u8> {
    let config = argon2::Config {
        variant: argon2::Variant::Argon2id,
        version: argon2::Version::Version13,
        mem_cost: 64 << 10,
        time_cost: 3,
        lanes: 4,
        hash_length: 32,
        ..argon2::Config::default()
    };
    argon2::hash_raw(passphrase, salt, &config).expect("the parameters are valid")
}

pub(super) fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("the parts of a slot are serialisable")
}

pub(super) fn from_json<T: DeserializeOwned>(text: &[u8]) -> Option<T> {
    serde_json::from_slice(text).ok()
}
