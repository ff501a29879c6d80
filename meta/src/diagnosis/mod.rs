//! Pure judgements for operators: the cluster's health findings, and whether a host may go down.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `finding` | the table of findings, each with its severity, subject, source and remedy |
//! | `observations` | the input of the checks, besides the replicated state |
//! | `checks` | the functions that detect problems and describe them |
//! | `warnings` | the latest results of the checks that background tasks run |
//! | `backup_failures` | the errors that backup services have reported |
//! | `collector` | counts, ranks and truncates findings for a reply |
//! | `outage` | the safety of a planned outage |
//! | `removal` | the safety of removing a host |

pub(crate) mod backup_failures;
pub(crate) mod checks;
mod collector;
mod finding;
pub(crate) mod observations;
pub(crate) mod outage;
pub(crate) mod removal;
pub(crate) mod warnings;

pub use self::{collector::Findings, finding::Finding};
pub(crate) use self::{
    collector::volume_of, finding::Source, observations::Observations, warnings::Warnings,
};

/// One occurrence of a finding: the name of its subject, and a message.
pub(crate) type Problem = (String, String);
