//! Placeholder for the predict tests.
