//! Entry points of the helper processes.

use std::io;

use serde::de::DeserializeOwned;

use crate::{error::Result, supervisor::init, target::Target};

/// Mounts one volume and exits.
pub(crate) const MOUNT: &str = "__mount";
/// The first process of a supervised program's namespaces.
pub(crate) const INIT: &str = "__init";

/// Runs this process as a helper, given its first two arguments. Returns `None` if `role` names no helper.
///
/// After an error, the caller must print it to standard error and exit with a failure.
pub fn run_helper(role: &str, plan: &str) -> Option<Result<()>> {
    match role {
        MOUNT => Some(parse(plan).and_then(|target: Target| target.mount())),
        INIT => Some(parse(plan).and_then(|plan| init::run(&plan))),
        _ => None,
    }
}

fn parse<T: DeserializeOwned>(plan: &str) -> Result<T> {
    Ok(serde_json::from_str(plan).map_err(io::Error::from)?)
}
