//! Placeholder for the maintenance tests.
