//! `backup key`.

use std::path::PathBuf;

use serde::Serialize;
use tidewater_backup::{Key, SecretKind};

use super::{Location, args::read_secret};
use crate::{
    commands::Context,
    failure::Failure,
    output::{item, or_dash, time},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Let another key file or passphrase open the repository
    Add(AddArgs),
    /// List the keys, oldest first
    List {
        #[command(flatten)]
        location: Location,
    },
    /// Remove a key other than the one that this command uses
    Remove {
        /// Key id, from `backup key list`
        id: String,
        #[command(flatten)]
        location: Location,
    },
}

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("new").required(true)))]
pub(crate) struct AddArgs {
    /// File with the new key: at least 32 random bytes
    #[arg(long, group = "new", value_name = "FILE")]
    new_key_file: Option<PathBuf>,
    /// File with the new passphrase
    #[arg(long, group = "new", value_name = "FILE")]
    new_passphrase_file: Option<PathBuf>,
    /// Description that `backup key list` shows
    #[arg(long, value_name = "TEXT")]
    label: Option<String>,
    #[command(flatten)]
    location: Location,
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Add(args) => {
            let secret = match (args.new_key_file, args.new_passphrase_file) {
                (Some(path), _) => read_secret("--new-key-file", SecretKind::KeyFile, &path)?,
                (None, path) => {
                    let path = path.expect("the group is required");
                    read_secret("--new-passphrase-file", SecretKind::Passphrase, &path)?
                }
            };
            let repository = args.location.open(false).await?;
            let key = repository.add_key(&secret, &args.label.unwrap_or_default()).await?;
            context.output.one(&KeyView::from(key))
        }
        Verb::List { location } => {
            let keys = location.open(false).await?.keys().await?;
            context.output.list(&keys.into_iter().map(KeyView::from).collect::<Vec<_>>())
        }
        Verb::Remove { id, location } => {
            let repository = location.open(false).await?;
            context
                .confirm(&format!("Remove key {id}, so that it no longer opens the repository?"))?;
            repository.remove_key(&id).await?;
            context.output.done()
        }
    }
}

#[derive(Serialize)]
struct KeyView {
    id: String,
    /// Null for a damaged key, like `created`.
    #[serde(rename = "type")]
    kind: Option<SecretKind>,
    created: Option<String>,
    current: bool,
    label: String,
}

impl From<Key> for KeyView {
    fn from(Key { id, kind, label, created_ms, is_current, .. }: Key) -> Self {
        Self { id, kind, created: kind.map(|_| time(created_ms)), current: is_current, label }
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
