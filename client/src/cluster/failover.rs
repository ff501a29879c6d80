//! Placeholder for the failover calls.
