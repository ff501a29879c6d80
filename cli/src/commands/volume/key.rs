//! `tidewater volume key`.

use serde::Serialize;
use tidewater_client::{Error, MetaCode, Reason, keys::Key};

use crate::{
    commands::{
        Context,
        keys::{KeyArgs, KeyView, NewKeyArgs},
    },
    failure::{Code, Failure},
    output::{Item, Sizes},
};

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Verb {
    /// Let another key file or passphrase open the volume
    Add {
        /// Volume name
        name: String,
        #[command(flatten)]
        new: NewKeyArgs,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// List the keys, oldest first; their labels and times need a key
    List {
        /// Volume name
        name: String,
        #[command(flatten)]
        key: KeyArgs,
    },
    /// Remove a key other than the one that this command uses
    Remove {
        /// Volume name
        name: String,
        /// Key id, from `volume key list`
        id: String,
        #[command(flatten)]
        key: KeyArgs,
    },
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Add { name, new, key } => {
            let volume = context.cluster.volume(name);
            let secret = key.required()?;
            let new_secret = new.secret()?;
            let find = async || match volume.keys(Some(&new_secret)).await {
                Err(error) if error.reason() == Some(Reason::WrongKey) => Ok(None),
                keys => new.matching(keys.map_err(failed)?.into_iter().find(|key| key.is_current)),
            };
            let add =
                async || volume.add_key(&secret, &new_secret, new.label()).await.map_err(failed);
            context.output.one(&new.repeat.ensure(find, add).await?.map(View::from))
        }
        Verb::List { name, key } => {
            let keys = context.cluster.volume(name).keys(key.secret()?.as_ref()).await;
            let views: Vec<_> = keys.map_err(failed)?.into_iter().map(View::from).collect();
            context.output.list(&views)
        }
        Verb::Remove { name, id, key } => {
            let secret = key.required()?;
            let confirmed = super::get(context, &name).await?.id;
            context.confirm(&format!("Remove key {id}, so that it no longer opens {name}?"))?;
            // A clone or a restored backup has the same keys, and may have taken the name during the prompt.
            if super::get(context, &name).await?.id != confirmed {
                let message = format!("the name {name:?} has passed to another volume");
                return Err(Failure::new(Code::Conflict, message).hint("nothing was changed"));
            }
            context.cluster.volume(&name).remove_key(&secret, &id).await.map_err(failed)?;
            eprintln!(
                "note: existing backups and clones of {name:?} may open only with the removed key, so do not \
                 destroy it yet. Gateways, agents, fstab entries and Secrets need a remaining key for their next attach"
            );
            context.output.done()
        }
    }
}

fn failed(error: Error) -> Failure {
    match error {
        Error::Meta(error) if matches!(error.code, MetaCode::Conflict | MetaCode::NotFound) => {
            Failure::from(error).hint("`tidewater volume key list` shows a volume's keys")
        }
        Error::Meta(error) => error.into(),
        other => anyhow::Error::from(other).into(),
    }
}

#[derive(Serialize)]
struct View(KeyView);

impl From<Key> for View {
    fn from(key: Key) -> Self {
        Self(key.into())
    }
}

impl Item for View {
    const KIND: &'static str = "VolumeKey";
    const COLUMNS: &'static [&'static str] = KeyView::COLUMNS;

    fn name(&self) -> String {
        self.0.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        self.0.cells(sizes)
    }
}
