//! The arguments and the output that the keys of volumes and of backup repositories share.

use std::path::{Path, PathBuf};

use serde::Serialize;
use tidewater_client::keys::{Key, Secret, SecretKind};

use crate::{
    commands::repeat::{Comparison, RepeatFlag},
    failure::{Code, Failure},
    output::{item, or_dash, time},
};

/// Reads the file of the flag `--PREFIXkey-file` or `--PREFIXpassphrase-file`.
fn read(prefix: &str, kind: SecretKind, path: &Path) -> Result<Secret, Failure> {
    Secret::read(kind, path).map_err(|error| {
        let flag = if kind == SecretKind::KeyFile { "key" } else { "passphrase" };
        let message = format!("--{prefix}{flag}-file: {error}");
        Failure { hint: error.hint.map(str::to_owned), ..Failure::new(Code::Usage, message) }
    })
}

fn given<'a>(
    key: Option<&'a Path>,
    passphrase: Option<&'a Path>,
) -> Option<(SecretKind, &'a Path)> {
    let key = key.map(|path| (SecretKind::KeyFile, path));
    key.or(passphrase.map(|path| (SecretKind::Passphrase, path)))
}

#[derive(Debug, clap::Args)]
pub(crate) struct KeyArgs {
    /// Key of an encrypted volume: a file of at least 32 random bytes. A new volume is encrypted with it
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Like --key-file, but the file holds a passphrase
    #[arg(long, value_name = "FILE", conflicts_with = "key_file")]
    passphrase_file: Option<PathBuf>,
}

impl KeyArgs {
    fn given(&self) -> Option<(SecretKind, &Path)> {
        given(self.key_file.as_deref(), self.passphrase_file.as_deref())
    }

    pub(super) fn secret(&self) -> Result<Option<Secret>, Failure> {
        self.given().map(|(kind, path)| read("", kind, path)).transpose()
    }

    pub(super) fn required(&self) -> Result<Secret, Failure> {
        self.secret()?.ok_or_else(|| {
            Failure::new(Code::Usage, "the command needs one of the volume's keys")
                .hint("give --key-file or --passphrase-file")
        })
    }

    /// Reads the secret that the parent process has read from its file, and sends on standard input.
    pub(super) fn inherited(&self) -> Result<Option<Secret>, Failure> {
        let receive = |(kind, _)| {
            let mut bytes = Vec::new();
            std::io::Read::read_to_end(&mut std::io::stdin(), &mut bytes)?;
            Ok::<_, anyhow::Error>(Secret::new(kind, &bytes)?)
        };
        Ok(self.given().map(receive).transpose()?)
    }
}

/// A volume's key, for a command in which `--key-file` is that of a repository.
#[derive(Debug, clap::Args)]
pub(crate) struct VolumeKeyArgs {
    /// Key file of the volume, if that was encrypted
    #[arg(long, value_name = "FILE")]
    volume_key_file: Option<PathBuf>,
    /// Like --volume-key-file, but the file holds a passphrase
    #[arg(long, value_name = "FILE", conflicts_with = "volume_key_file")]
    volume_passphrase_file: Option<PathBuf>,
}

impl VolumeKeyArgs {
    pub(super) fn secret(&self) -> Result<Option<Secret>, Failure> {
        let file = given(self.volume_key_file.as_deref(), self.volume_passphrase_file.as_deref());
        file.map(|(kind, path)| read("volume-", kind, path)).transpose()
    }
}

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("new").required(true)))]
pub(crate) struct NewKeyArgs {
    /// File with the new key: at least 32 random bytes
    #[arg(long, group = "new", value_name = "FILE")]
    new_key_file: Option<PathBuf>,
    /// File with the new passphrase
    #[arg(long, group = "new", value_name = "FILE")]
    new_passphrase_file: Option<PathBuf>,
    /// Description that `key list` shows
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    #[command(flatten)]
    pub(super) repeat: RepeatFlag,
}

impl NewKeyArgs {
    pub(super) fn secret(&self) -> Result<Secret, Failure> {
        let file = given(self.new_key_file.as_deref(), self.new_passphrase_file.as_deref());
        let (kind, path) = file.expect("the group is required");
        read("new-", kind, path)
    }

    pub(super) fn label(&self) -> &str {
        self.label.as_deref().unwrap_or_default()
    }

    /// Compares the arguments with the key that their secret already opens.
    pub(super) fn matching(&self, found: Option<Key>) -> Result<Option<Key>, Failure> {
        if let Some((key, label)) = found.as_ref().zip(self.label.as_ref()) {
            let mut comparison = Comparison::default();
            comparison.require("--label", &format!("{:?}", key.label), &format!("{label:?}"));
            comparison.finish(&format!("key {}", key.id))?;
        }
        Ok(found)
    }
}

#[derive(Serialize)]
pub(super) struct KeyView {
    id: String,
    /// Null for a damaged key. `created` is also null in a list that was made without a key.
    #[serde(rename = "type")]
    kind: Option<SecretKind>,
    created: Option<String>,
    current: bool,
    label: String,
}

impl From<Key> for KeyView {
    fn from(Key { id, kind, label, created_ms, is_current, .. }: Key) -> Self {
        Self {
            id,
            kind,
            created: (created_ms != 0).then(|| time(created_ms)),
            current: is_current,
            label,
        }
    }
}

item! {
    "BackupKey" for KeyView, |self, _|
    name: self.id;
    "ID" => self.id,
    "TYPE" => self.kind.map_or_else(|| "damaged".to_owned(), |kind| kind.to_string()),
    "CREATED" => or_dash(self.created.as_ref()),
    "CURRENT" => if self.current { "yes" } else { "no" },
    "LABEL" => or_dash(Some(&self.label)),
}
