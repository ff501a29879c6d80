//! The keys of encrypted volumes.
//!
//! A volume is encrypted in the client, with a random master key. The cluster stores that key only in slots, each of
//! which one [`Secret`] opens. Without the feature `encryption`, constructing a secret fails.
//!
//! ```no_run
//! use tidewater_client::{Cluster, CreateOptions, Open, keys::{Secret, SecretKind}};
//! # async fn example(cluster: Cluster) -> Result<(), tidewater_client::Error> {
//! let secret = Secret::read(SecretKind::KeyFile, "/etc/tidewater/keys/db.key".as_ref())?;
//! let db = cluster.volume("db");
//! db.create_with(1 << 30, CreateOptions::default().encrypted(secret.clone())).await?;
//! let volume = db.open(Open::exclusive().secret(secret)).await?;
//! # Ok(())
//! # }
//! ```

#[doc(hidden)]
pub mod aead;
#[cfg_attr(not(feature = "encryption"), path = "disabled.rs")]
mod backend;
mod directory;
mod secret;
#[doc(hidden)]
pub mod slot;
mod volume;
#[cfg(feature = "encryption")]
mod xts;

pub(crate) use self::{
    backend::Xts,
    volume::{Access, Keyring, refusal},
};
pub use self::{
    secret::{Secret, SecretError, SecretKind},
    slot::Key,
    volume::{Encryption, VolumeKey},
};
