//! Placeholder for the maintenance calls.
