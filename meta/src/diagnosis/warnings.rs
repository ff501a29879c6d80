//! Health findings that a meta node's background tasks raise. They are held in memory and not replicated.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use super::{Finding, Problem, Source};
use crate::sync::lock;

/// The current occurrences of each finding.
pub(crate) type Raised = BTreeMap<Finding, Arc<[Problem]>>;

/// The current findings of the background tasks, of either severity.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<Raised>);

impl Warnings {
    /// Replaces the occurrences of `finding`. An empty list clears it.
    pub(crate) fn set(&self, finding: Finding, problems: impl IntoIterator<Item = Problem>) {
        debug_assert!(
            matches!(finding.source(), Source::LeaderTask | Source::NodeTask),
            "the source of {finding:?} must be a task"
        );
        let problems = problems.into_iter().collect();
        lock(&self.0).insert(finding, problems);
    }

    /// Drops the findings that only a leader keeps current.
    pub(crate) fn end_term(&self) {
        lock(&self.0).retain(|finding, _| matches!(finding.source(), Source::NodeTask));
    }

    pub(crate) fn all(&self) -> Raised {
        lock(&self.0).clone()
    }
}
