//! Placeholder for the upgrade tests.
