//! Records Kubernetes events.

use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::{
    Client,
    runtime::events::{Event, EventType, Recorder, Reporter},
};
use tokio::time::timeout;
use xxhash_rust::xxh3::xxh3_64;

use crate::{DRIVER, metrics::METRICS};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The API server refuses an event with a longer note or instance.
const NOTE_BYTES_MAX: usize = 1_024;
const INSTANCE_BYTES_MAX: usize = 128;

pub(crate) struct Events(Recorder);

impl Events {
    pub(crate) fn new(client: Client, mut instance: String) -> Self {
        instance.truncate(instance.floor_char_boundary(INSTANCE_BYTES_MAX));
        let reporter = Reporter { controller: DRIVER.to_owned(), instance: Some(instance) };
        Self(Recorder::new(client, reporter))
    }

    /// A failure is only logged, because nothing depends on events.
    pub(crate) async fn record(
        &self,
        object: &ObjectReference,
        type_: EventType,
        reason: &str,
        mut note: String,
    ) {
        METRICS.count_event(reason);
        note.truncate(note.floor_char_boundary(NOTE_BYTES_MAX));
        // The recorder merges events that differ only in their notes, which would hide a new error behind an old one.
        let action = format!("{reason}-{:08x}", xxh3_64(note.as_bytes()) as u32);
        let event =
            Event { type_, reason: reason.to_owned(), note: Some(note), action, secondary: None };
        match timeout(TIMEOUT, self.0.publish(&event, object)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::warn!(%error, reason, "cannot record an event"),
            Err(_) => tracing::warn!(reason, "cannot record an event in time"),
        }
    }
}
