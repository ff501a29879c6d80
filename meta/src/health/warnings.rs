//! Health warnings that a meta node's background tasks raise. They are held in memory and not replicated.

use std::{
    collections::BTreeMap,
    sync::{Mutex, PoisonError},
};

use tidewater_proto::rpc;

/// Warnings kept per code.
const WARNINGS_MAX: usize = 100;

/// The current warnings, by code.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<BTreeMap<&'static str, Vec<rpc::Warning>>>);

impl Warnings {
    /// Replaces the warnings of `code` with the given pairs of subject and message. No pairs clears the code.
    pub(crate) fn set(
        &self,
        code: &'static str,
        found: impl IntoIterator<Item = (String, String)>,
    ) {
        let warning = |(subject, message)| rpc::Warning { code: code.to_owned(), subject, message };
        let warnings = found.into_iter().take(WARNINGS_MAX).map(warning).collect();
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(code, warnings);
    }

    pub(crate) fn list(&self) -> Vec<rpc::Warning> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).values().flatten().cloned().collect()
    }
}
