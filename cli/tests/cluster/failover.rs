//! Placeholder for the failover tests.
