//! The progress of a shard's activations. Heartbeats carry it, so that meta does not replace a primary that is still
//! transferring a long log tail.

use std::sync::{Mutex, PoisonError};

use tidewater_proto::rpc;

use crate::shard::Replicas;

/// Activations reported per shard (INV-BOUND).
const REPORTED_MAX: usize = 256;

/// The latest progress, shared with the control loop.
#[derive(Debug, Default)]
pub(crate) struct ActivationReport(Mutex<Vec<rpc::ActivationProgress>>);

impl ActivationReport {
    pub(crate) fn get(&self) -> Vec<rpc::ActivationProgress> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(in crate::shard) fn publish(&self, replicas: &Replicas) {
        let unfinished = replicas.activity.awake().filter_map(|id| {
            let replica = replicas.get(id)?;
            let ((epoch, steps), segment) = (replica.activation_steps()?, replica.segment());
            let (volume, index) = (segment.volume.0, segment.index);
            Some(rpc::ActivationProgress { volume, index, epoch: epoch.0, steps })
        });
        let report = unfinished.take(REPORTED_MAX).collect();
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = report;
    }
}
