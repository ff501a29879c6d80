//! The keys of encrypted volumes.
//!
//! A volume is encrypted in the client, with a random master key. The cluster stores that key only in slots, each of
//! which one [`Secret`] opens.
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
mod directory;
mod secret;
#[doc(hidden)]
pub mod slot;
mod volume;
mod xts;

pub use self::{
    secret::{Secret, SecretError, SecretKind},
    slot::Key,
    volume::{Encryption, VolumeKey},
};
pub(crate) use self::{
    volume::{Access, Keyring, refusal},
    xts::Xts,
};
