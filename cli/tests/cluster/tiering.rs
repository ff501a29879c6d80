//! Placeholder for the tiering tests.
