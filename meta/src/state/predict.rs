#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Placeholder for the predict rows and commands. Table tags 30 to 39 are reserved for them.

use serde::{Deserialize, Serialize};

use super::table::{Single, tables};

tables! {
    placeholder: Single => () = 30,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {}
