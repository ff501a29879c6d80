//! Placeholder for the predict calls.
