//! `backup key`.

use super::Location;
use crate::{
    commands::{
        Context,
        keys::{KeyView, NewKeyArgs},
    },
    failure::Failure,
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
pub(crate) struct AddArgs {
    #[command(flatten)]
    new: NewKeyArgs,
    #[command(flatten)]
    location: Location,
}

pub(super) async fn run(context: &Context, verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Add(args) => {
            let secret = args.new.secret()?.into();
            let repository = args.location.open(false).await?;
            let find = async || args.new.matching(repository.key_of(&secret).await?);
            let add = async || Ok(repository.add_key(&secret, args.new.label()).await?);
            context.output.one(&args.new.repeat.ensure(find, add).await?.map(KeyView::from))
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
