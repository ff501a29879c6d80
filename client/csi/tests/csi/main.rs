//! Tests of the driver's gRPC services against real clusters, without Kubernetes.

mod controller;
mod node;
mod support;
