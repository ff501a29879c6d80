//! `--if-not-exists`, which makes a command that creates something safe to repeat.

use std::fmt::Display;

use serde::Serialize;
use tidewater_client::{MetaCode, MetaError};

use crate::{
    failure::{Code, Failure, reason},
    output::{Item, Sizes},
};

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct RepeatFlag {
    /// Succeed without a change if the result already exists and matches the arguments; fail if it differs
    #[arg(long)]
    if_not_exists: bool,
}

impl RepeatFlag {
    pub(super) fn is_set(self) -> bool {
        self.if_not_exists
    }

    /// With the flag, returns the result of `find`: the existing object, `None` if there is none, or the error of a
    /// [`Comparison`].
    pub(super) async fn existing<T>(
        self,
        find: impl AsyncFn() -> Result<Option<T>, Failure>,
    ) -> Result<Option<T>, Failure> {
        if self.if_not_exists { Box::pin(find()).await } else { Ok(None) }
    }

    /// Returns the [existing](Self::existing) object, or else creates it. Concurrent commands all succeed.
    pub(super) async fn ensure<T>(
        self,
        find: impl AsyncFn() -> Result<Option<T>, Failure>,
        create: impl AsyncFnOnce() -> Result<T, Failure>,
    ) -> Result<Changed<T>, Failure> {
        if let Some(found) = self.existing(&find).await? {
            return Ok(Changed::no(found));
        }
        let failure = match Box::pin(create()).await {
            Ok(created) => return Ok(Changed::yes(created)),
            Err(failure) => failure,
        };
        // The name was free a moment ago, so an unanswered attempt of this command has probably taken it.
        let changed = failure.reason == reason::UNKNOWN;
        if failure.code != Code::Conflict && !changed {
            return Err(failure);
        }
        self.existing(&find).await?.map(|item| Changed { item, changed }).ok_or(failure)
    }
}

/// Turns the error of a lookup into `None` if the object does not exist.
pub(super) fn optional<T>(lookup: Result<T, MetaError>) -> Result<Option<T>, Failure> {
    match lookup {
        Err(error) if error.code == MetaCode::NotFound => Ok(None),
        found => Ok(Some(found?)),
    }
}

/// Collects the differences between an existing object and a command's arguments.
#[derive(Default)]
pub(super) struct Comparison(Vec<String>);

impl Comparison {
    pub(super) fn require<T: PartialEq + Display>(&mut self, what: &str, found: &T, wanted: &T) {
        if found != wanted {
            self.add(what, found, wanted);
        }
    }

    /// Like [`require`](Self::require), for a setting that can be absent.
    pub(super) fn require_optional<T: PartialEq + Display>(
        &mut self,
        what: &str,
        found: Option<T>,
        wanted: Option<T>,
    ) {
        if found != wanted {
            let [found, wanted] = [found, wanted]
                .map(|value| value.map_or_else(|| "none".to_owned(), |value| value.to_string()));
            self.add(what, found, wanted);
        }
    }

    /// Like [`require`](Self::require), for a flag.
    pub(super) fn require_flag(&mut self, what: &str, found: bool, wanted: bool) {
        let word = |is_set| if is_set { "on" } else { "off" };
        self.require(what, &word(found), &word(wanted));
    }

    pub(super) fn add(&mut self, what: &str, found: impl Display, wanted: impl Display) {
        self.0.push(format!("{what} is {found}, not {wanted}"));
    }

    /// Fails with all differences. `object` is a noun phrase, such as `volume "db"`.
    pub(super) fn finish(self, object: &str) -> Result<(), Failure> {
        if self.0.is_empty() {
            return Ok(());
        }
        let message = format!("{object} exists, but differs: {}", self.0.join("; "));
        Err(Failure::new(Code::Conflict, message).because(reason::DIFFERS).hint(
            "nothing was changed; change or remove the existing one, or adjust the arguments",
        ))
    }
}

/// A command's result, whose JSON also says whether the command has changed anything.
#[derive(Serialize)]
pub(super) struct Changed<T> {
    #[serde(flatten)]
    pub(super) item: T,
    pub(super) changed: bool,
}

impl<T> Changed<T> {
    pub(super) fn yes(item: T) -> Self {
        Self { item, changed: true }
    }

    pub(super) fn no(item: T) -> Self {
        Self { item, changed: false }
    }

    pub(super) fn map<U>(self, convert: impl FnOnce(T) -> U) -> Changed<U> {
        Changed { item: convert(self.item), changed: self.changed }
    }
}

impl<T> Changed<Vec<T>> {
    /// Converts each item of a list, and marks it.
    pub(super) fn each<U>(self, convert: impl Fn(T) -> U) -> Vec<Changed<U>> {
        let changed = self.changed;
        self.item.into_iter().map(|item| Changed { item: convert(item), changed }).collect()
    }
}

impl<T: Item> Item for Changed<T> {
    const KIND: &'static str = T::KIND;
    const COLUMNS: &'static [&'static str] = T::COLUMNS;

    fn name(&self) -> String {
        self.item.name()
    }

    fn cells(&self, sizes: Sizes) -> Vec<String> {
        self.item.cells(sizes)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs a command whose object appears while its creation fails with `code`.
    async fn race(if_not_exists: bool, code: MetaCode) -> Result<bool, &'static str> {
        let exists = Cell::new(false);
        let find = async || Ok(exists.get().then_some(()));
        let create = async || {
            exists.set(true);
            Err(MetaError::new(code, "refused").into())
        };
        let result = RepeatFlag { if_not_exists }.ensure(find, create).await;
        result.map(|result| result.changed).map_err(|failure| failure.reason)
    }

    #[tokio::test]
    async fn an_object_that_appears_during_the_creation_is_accepted_only_with_the_flag() {
        assert_eq!(race(true, MetaCode::Exists).await, Ok(false));
        assert_eq!(race(true, MetaCode::Unknown).await, Ok(true));
        assert_eq!(race(true, MetaCode::Invalid).await, Err("invalid"));
        assert_eq!(race(false, MetaCode::Exists).await, Err("exists"));
    }
}
