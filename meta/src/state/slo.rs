#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Placeholder for the slo rows and commands. Table tags 20 to 29 are reserved for them.

use serde::{Deserialize, Serialize};

use super::table::{Single, tables};

tables! {
    placeholder: Single => () = 20,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Op {}
