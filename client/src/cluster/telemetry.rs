//! Placeholder for the telemetry calls.
