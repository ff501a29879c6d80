//! Placeholder for the migration tests.
