//! Replaces `backend` in a build without the feature `encryption`. Such a build cannot construct a secret or a master
//! key, so it calls none of these functions.

const NO_KEY: &str = "no key exists without the feature `encryption`";

pub(crate) struct Xts;

#[allow(clippy::unused_self, reason = "the signatures are those of the real cipher")]
impl Xts {
    pub(super) fn new(_data_key: &[u8; 32], _tweak_key: &[u8; 32]) -> Self {
        unreachable!("{NO_KEY}")
    }

    pub(crate) fn encrypt(&self, _offset: u64, _plain: &[u8]) -> Vec<u8> {
        unreachable!("{NO_KEY}")
    }

    pub(crate) fn decrypt(&self, _offset: u64, _stored: &[u8]) -> Vec<u8> {
        unreachable!("{NO_KEY}")
    }
}

pub(super) fn stretch(_passphrase: &[u8], _salt: &[u8]) -> Vec<u8> {
    unreachable!("{NO_KEY}")
}

pub(super) fn json<T>(_value: &T) -> String {
    unreachable!("{NO_KEY}")
}

pub(super) fn from_json<T>(_text: &[u8]) -> Option<T> {
    unreachable!("{NO_KEY}")
}
