//! Pure judgements for operators: what is wrong with the data, and whether a host may go down.

pub(crate) mod findings;
pub(crate) mod outage;
