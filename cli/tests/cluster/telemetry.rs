//! Placeholder for the telemetry tests.
