//! The client's options as plain structs. An unset field keeps the client's default.

use std::{path::PathBuf, time::Duration};

use tidewater_client::{
    Cluster, CreateOptions, Durability, Labels, Mode, Open, VolumeRef,
    keys::{Secret, SecretKind},
    tls::{self, Credentials},
};

use crate::{Disk, Failure};

/// The options of a connection.
#[derive(Debug, Default)]
pub struct ConnectSettings {
    /// The addresses of meta nodes, separated by commas. The default is that of [`Cluster::from_env`].
    pub endpoints: Option<String>,
    /// The directory of a certificate.
    pub tls_directory: Option<PathBuf>,
    /// The timeout of each management call.
    pub timeout: Option<Duration>,
}

impl ConnectSettings {
    /// Connects to the cluster.
    pub async fn connect(self) -> Result<Cluster, Failure> {
        let mut builder = match &self.endpoints {
            Some(endpoints) => Cluster::builder().endpoints(endpoints.split(',').map(str::trim)),
            None => Cluster::builder().endpoints_from_env(),
        };
        if let Some(directory) = self.tls_directory {
            builder = builder.tls(Credentials::load(directory, tls::Mode::Require)?);
        }
        if let Some(timeout) = self.timeout {
            builder = builder.timeout(timeout);
        }
        Ok(builder.connect().await?)
    }
}

/// The secret of an encrypted volume. At most one field may be set.
#[derive(Default)]
pub struct SecretSource {
    /// The path of a key file.
    pub key_file: Option<PathBuf>,
    /// A passphrase.
    pub passphrase: Option<String>,
}

impl SecretSource {
    fn load(self) -> Result<Option<Secret>, Failure> {
        Ok(match (self.key_file, self.passphrase) {
            (None, None) => None,
            (Some(path), None) => Some(Secret::read(SecretKind::KeyFile, &path)?),
            (None, Some(text)) => Some(Secret::new(SecretKind::Passphrase, text.as_bytes())?),
            (Some(_), Some(_)) => {
                return Err(Failure::invalid("give either a key file or a passphrase, not both"));
            }
        })
    }
}

/// The options of a new volume. See [`CreateOptions`].
#[derive(Default)]
pub struct CreateSettings {
    /// The number of replicas, or 0 for the cluster's default.
    pub replicas: u8,
    /// When a write is acknowledged.
    pub durability: Durability,
    /// Encrypts the volume, if set.
    pub secret: SecretSource,
    /// The volume's labels.
    pub labels: Labels,
}

impl CreateSettings {
    /// Creates `volume`.
    pub async fn create(self, volume: &VolumeRef, size_bytes: u64) -> Result<(), Failure> {
        let mut options =
            CreateOptions::default().replicas(self.replicas).durability(self.durability);
        if let Some(secret) = self.secret.load()? {
            options = options.encrypted(secret);
        }
        for (key, value) in self.labels {
            options = options.label(key, value);
        }
        Ok(volume.create_with(size_bytes, options).await?)
    }
}

/// The options of an attachment. Each field stands for the method of [`Open`] that has its name.
#[derive(Default)]
#[expect(missing_docs, reason = "`Open` documents them")]
pub struct OpenSettings {
    pub mode: Mode,
    pub snapshot: Option<String>,
    pub secret: SecretSource,
    pub program: Option<String>,
    pub instance: Option<String>,
    pub take_over: bool,
    pub expiring: bool,
    pub queue_depth: Option<usize>,
    pub io_timeout: Option<Duration>,
}

impl OpenSettings {
    /// Opens `volume`.
    pub async fn open(self, volume: VolumeRef) -> Result<Disk, Failure> {
        let mut options = Open::with_mode(self.mode);
        if let Some(snapshot) = self.snapshot {
            options = options.snapshot(snapshot);
        }
        if let Some(secret) = self.secret.load()? {
            options = options.secret(secret);
        }
        match (self.program, self.instance) {
            (Some(program), instance) => {
                options = options.program(program, instance.unwrap_or_default());
            }
            (None, Some(_)) => return Err(Failure::invalid("an instance needs a program")),
            (None, None) => {}
        }
        if self.take_over {
            options = options.take_over();
        }
        if self.expiring {
            options = options.expiring();
        }
        if let Some(depth) = self.queue_depth {
            options = options.queue_depth(depth);
        }
        if let Some(timeout) = self.io_timeout {
            options = options.io_timeout(timeout);
        }
        Ok(Disk(volume.open(options).await?))
    }
}
