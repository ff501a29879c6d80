//! The initiators that a target admits, which operators write to its access volume.

use std::collections::BTreeMap;

use rand::{Rng as _, distr::Alphanumeric};
use serde::{Deserialize, Serialize};

use crate::{Credentials, Secret};

/// Initiators per target.
const INITIATORS_MAX: usize = 256;
/// RFC 7143 limits a name to 223 bytes.
const NAME_BYTES_MAX: usize = 223;
/// RFC 7143 requires 96 bits on an unencrypted connection.
const SECRET_BYTES_MIN: usize = 12;
const SECRET_BYTES_MAX: usize = 255;
/// The longest secret that Windows accepts.
const GENERATED_CHARACTERS: usize = 16;

/// The content of a target's access volume. A new list admits nobody.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessList {
    /// Whether an operator has declared that several initiators can safely use the disk at once.
    pub is_shared: bool,
    /// By [`initiator_name`].
    pub initiators: BTreeMap<String, Permission>,
}

/// How one initiator logs in.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// `None` if the initiator's name suffices.
    pub chap: Option<Chap>,
    /// The target's outside writer when an operator last confirmed that the initiator had dropped its cache.
    pub restarted_after: u64,
}

/// An initiator's CHAP settings.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chap {
    /// The initiator's user name.
    pub user: String,
    /// The initiator's secret.
    pub secret: String,
    /// The secret with which the target proves its identity, under its IQN as the user name.
    pub target_secret: Option<String>,
}

/// The changes of one `iscsi allow`. Settings that it does not name are kept.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent flags")]
pub struct Allow {
    /// Declares the disk a shared one.
    pub is_shared: bool,
    /// Admits the initiator by its name alone.
    pub omits_chap: bool,
    /// The user name. The default is the initiator's name.
    pub user: Option<String>,
    /// The initiator's secret. The default is a generated one.
    pub secret: Option<String>,
    /// Replaces the secrets with generated ones.
    pub renews_secrets: bool,
    /// Gives the target a secret too.
    pub is_mutual: bool,
    /// See [`Permission::restarted_after`].
    pub restarted_after: Option<u64>,
}

/// Why an access list cannot be changed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The text is no iSCSI name.
    #[error(
        "invalid initiator name {0:?}: it starts with \"iqn.\", \"eui.\" or \"naa.\", and has at most \
         {NAME_BYTES_MAX} ASCII characters without spaces, quotes or backslashes"
    )]
    Name(String),
    /// The user name is empty, too long or not printable.
    #[error("a CHAP user name has 1 to {NAME_BYTES_MAX} ASCII characters without spaces")]
    User,
    /// The secret is too short, too long or not printable.
    #[error(
        "a CHAP secret has {SECRET_BYTES_MIN} to {SECRET_BYTES_MAX} ASCII characters without spaces"
    )]
    Secret,
    /// A peer that knows such a secret could be made to answer its own challenge.
    #[error("the target uses this secret to prove its own identity, so no initiator can use it")]
    Reflected,
    /// The disk is not shared, and the named initiator is already allowed.
    #[error("the target already allows {0}, and two hosts would corrupt an ordinary file system")]
    NotShared(String),
    /// The list has its maximum length.
    #[error("a target allows at most {INITIATORS_MAX} initiators")]
    Full,
}

/// Returns the form in which an initiator's name is stored and compared.
///
/// # Errors
///
/// Fails if `text` is no iSCSI name.
pub fn initiator_name(text: &str) -> Result<String, AccessError> {
    let name = text.to_ascii_lowercase();
    let has_type = ["iqn.", "eui.", "naa."].iter().any(|prefix| name.starts_with(prefix));
    if has_type && !name.contains(['"', '\\']) && is_printable(&name, 5, NAME_BYTES_MAX) {
        Ok(name)
    } else {
        Err(AccessError::Name(text.to_owned()))
    }
}

fn is_printable(text: &str, min: usize, max: usize) -> bool {
    (min..=max).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

/// The thread's generator is a cryptographic one.
fn generate_secret() -> String {
    rand::rng().sample_iter(Alphanumeric).take(GENERATED_CHARACTERS).map(char::from).collect()
}

impl AccessList {
    /// Adds an initiator or changes its settings.
    ///
    /// # Errors
    ///
    /// Fails without a change if a value is invalid, or if a second initiator lacks the operator's consent.
    pub fn allow(&mut self, initiator: &str, change: &Allow) -> Result<&Permission, AccessError> {
        let name = initiator_name(initiator)?;
        let known = self.initiators.get(&name).cloned();
        if known.is_none() {
            let other = self.initiators.keys().next();
            if let Some(other) = other.filter(|_| !self.is_shared && !change.is_shared) {
                return Err(AccessError::NotShared(other.clone()));
            }
            if self.initiators.len() >= INITIATORS_MAX {
                return Err(AccessError::Full);
            }
        }
        let names_chap = change.user.is_some()
            || change.secret.is_some()
            || change.renews_secrets
            || change.is_mutual;
        let had_chap = known.as_ref().is_none_or(|known| known.chap.is_some());
        let known = known.unwrap_or_default();
        let uses_chap = !change.omits_chap && (had_chap || names_chap);
        let permission = Permission {
            chap: uses_chap.then(|| self.chap(&name, known.chap, change)).transpose()?,
            restarted_after: change.restarted_after.unwrap_or(known.restarted_after),
        };
        self.is_shared |= change.is_shared;
        Ok(self.initiators.entry(name).insert_entry(permission).into_mut())
    }

    fn chap(&self, name: &str, known: Option<Chap>, change: &Allow) -> Result<Chap, AccessError> {
        let mut chap = known.unwrap_or_else(|| Chap {
            user: name.to_owned(),
            secret: generate_secret(),
            target_secret: None,
        });
        if change.renews_secrets {
            chap.secret = generate_secret();
            chap.target_secret = chap.target_secret.map(|_| generate_secret());
        }
        if change.is_mutual {
            chap.target_secret.get_or_insert_with(generate_secret);
        }
        chap.user = change.user.clone().unwrap_or(chap.user);
        chap.secret = change.secret.clone().unwrap_or(chap.secret);
        if !is_printable(&chap.user, 1, NAME_BYTES_MAX) {
            return Err(AccessError::User);
        }
        if !is_printable(&chap.secret, SECRET_BYTES_MIN, SECRET_BYTES_MAX) {
            return Err(AccessError::Secret);
        }
        let mut all = self.initiators.values().filter_map(|permission| permission.chap.as_ref());
        if all.any(|other| other.target_secret.as_ref() == Some(&chap.secret)) {
            return Err(AccessError::Reflected);
        }
        Ok(chap)
    }
}

impl Permission {
    /// The credentials for logins to the target with the name `iqn`.
    pub(crate) fn credentials(&self, iqn: &str) -> Option<Credentials> {
        let Chap { user, secret, target_secret } = self.chap.clone()?;
        Some(Credentials {
            initiator: Secret { user, secret },
            target: target_secret.map(|secret| Secret { user: iqn.to_owned(), secret }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: &str = "iqn.2000-01.test:a";
    const B: &str = "iqn.2000-01.test:b";

    fn chap(list: &mut AccessList, change: &Allow) -> Option<Chap> {
        list.allow(A, change).expect("allowed").chap.clone()
    }

    #[test]
    fn a_repeated_allow_keeps_the_settings_that_it_does_not_name() {
        let mut list = AccessList::default();
        let first = chap(&mut list, &Allow::default()).expect("CHAP is the default");
        assert_eq!((first.user.as_str(), first.secret.len()), (A, 16));
        let mutual = chap(&mut list, &Allow { is_mutual: true, ..Allow::default() }).expect("CHAP");
        assert!(mutual.secret == first.secret && mutual.target_secret.is_some());
        let restarted = || Allow { restarted_after: Some(7), ..Allow::default() };
        assert!(chap(&mut list, &restarted()) == Some(mutual.clone()));
        let renew = || Allow { renews_secrets: true, ..Allow::default() };
        let renewed = chap(&mut list, &renew()).expect("CHAP");
        assert!(renewed.secret != mutual.secret && renewed.target_secret != mutual.target_secret);
        assert!(chap(&mut list, &Allow { omits_chap: true, ..Allow::default() }).is_none());
        assert!(chap(&mut list, &restarted()).is_none());
        assert!(chap(&mut list, &renew()).is_some());
        assert_eq!(list.initiators[A].restarted_after, 7);
    }

    #[test]
    fn a_refused_allow_changes_nothing() {
        let mut list = AccessList::default();
        let mutual = chap(&mut list, &Allow { is_mutual: true, ..Allow::default() }).expect("CHAP");
        let before = list.clone();
        let shared = || Allow { is_shared: true, ..Allow::default() };
        for (name, change, error) in [
            (B, Allow::default(), AccessError::NotShared(A.to_owned())),
            ("host", shared(), AccessError::Name("host".to_owned())),
            ("iqn.a b", shared(), AccessError::Name("iqn.a b".to_owned())),
            (B, Allow { secret: Some("short".to_owned()), ..shared() }, AccessError::Secret),
            (B, Allow { user: Some(String::new()), ..shared() }, AccessError::User),
            (A, Allow { secret: mutual.target_secret, ..shared() }, AccessError::Reflected),
        ] {
            assert_eq!(list.allow(name, &change).err(), Some(error));
            assert!(list == before);
        }
        list.allow(&A.to_uppercase(), &Allow::default()).expect("the same initiator");
        for number in 1..INITIATORS_MAX {
            list.allow(&format!("{B}{number}"), &shared()).expect("allowed");
        }
        assert_eq!(list.allow(B, &Allow::default()).err(), Some(AccessError::Full));
    }
}
