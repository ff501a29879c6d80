//! Placeholder for the scale tests.
