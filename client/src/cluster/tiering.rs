//! Placeholder for the tiering calls.
