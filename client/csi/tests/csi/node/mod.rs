//! The Node service, with real mounts and without Kubernetes.

mod calls;
mod failures;
mod host;
mod operations;
mod programs;
mod registration;
