//! Surveys are scans of the whole cluster. Their results are cached for all callers of the `Console` service.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use rustix::time::{ClockId, clock_gettime};
use tidewater_proto::ids::{ServerId, VolumeId};

use super::Console;
use crate::{
    diagnosis::Findings,
    fleet::{Liveness, Millis},
    leader::health::VOLUME_BATCH,
    state::ClusterState,
    sync::lock,
    telemetry::Frame,
};

/// A result is kept for this multiple of the CPU time that it took, so each survey uses at most 0.4 % of a core.
const COST_FACTOR: u32 = 250;
const AGE_MIN: Millis = 1_000;
const AGE_MAX: Millis = 30_000;

/// The latest result of one survey.
struct Shared<T>(Mutex<Option<Taken<T>>>);

struct Taken<T> {
    value: Arc<T>,
    at: Millis,
    lifetime: Millis,
}

impl<T> Default for Shared<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

fn thread_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

fn lifetime(cost: Duration) -> Millis {
    ((cost * COST_FACTOR).as_millis() as Millis).clamp(AGE_MIN, AGE_MAX)
}

impl<T> Shared<T> {
    /// Returns the result and its age. Callers that arrive during a survey wait for it.
    fn get(&self, now: Millis, survey: impl FnOnce() -> T) -> (Arc<T>, Millis) {
        let mut slot = lock(&self.0);
        slot.take_if(|taken| now >= taken.at + taken.lifetime);
        let taken = slot.get_or_insert_with(|| {
            let began = thread_time();
            let value = Arc::new(survey());
            Taken { value, at: now, lifetime: lifetime(thread_time().saturating_sub(began)) }
        });
        (Arc::clone(&taken.value), now.saturating_sub(taken.at))
    }
}

/// Statistics over all segments of a volume.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stored {
    pub(crate) used_bytes: Option<u64>,
    /// The fewest members on live servers that any segment has.
    pub(crate) replicas_up: Option<u32>,
}

impl Stored {
    pub(crate) fn of(
        console: &Console,
        state: &ClusterState,
        id: VolumeId,
        down: &BTreeSet<ServerId>,
    ) -> Self {
        let up = state.segments_of(id, 0).map(|record| {
            record.members.iter().filter(|member| !down.contains(&member.server)).count() as u32
        });
        Self { used_bytes: console.telemetry.volume_bytes(state, id), replicas_up: up.min() }
    }
}

/// The surveys of one node. The methods block, and must be called without the state's lock.
#[derive(Default)]
pub(crate) struct Surveys {
    health: Shared<Findings>,
    load: Shared<Frame>,
    stored: Shared<BTreeMap<VolumeId, Stored>>,
}

/// The findings and their age.
pub(crate) fn health(console: &Console) -> (Arc<Findings>, Millis) {
    console.surveys.health.get(console.consensus.now(), || console.reviewer.review(None))
}

/// The present load, or `None` if no server has reported recently.
pub(crate) fn load(console: &Console) -> Option<Arc<Frame>> {
    let (frame, _) =
        console.surveys.load.get(console.consensus.now(), || console.telemetry.current());
    (!frame.servers.is_empty()).then_some(frame)
}

pub(crate) fn stored(console: &Console) -> Arc<BTreeMap<VolumeId, Stored>> {
    let survey = || {
        let down = servers_down(console);
        let ids: Vec<_> =
            console.consensus.view().state.volumes.iter().map(|(&id, _)| id).collect();
        let mut all = BTreeMap::new();
        for batch in ids.chunks(VOLUME_BATCH) {
            let state = &console.consensus.view().state;
            all.extend(batch.iter().map(|&id| (id, Stored::of(console, state, id, &down))));
        }
        all
    };
    console.surveys.stored.get(console.consensus.now(), survey).0
}

pub(crate) fn servers_down(console: &Console) -> BTreeSet<ServerId> {
    let view = console.consensus.view();
    let now = console.consensus.now();
    let overview = console.fleet.overview();
    let servers = view.state.servers.iter().map(|(&id, _)| id);
    servers.filter(|&id| overview.detector.judge(id, now) != Liveness::Alive).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn survey_is_shared_until_it_expires_and_a_costly_one_lasts_longer() {
        let shared = Shared::default();
        let get = |now, value| {
            let (value, age) = shared.get(now, || value);
            (*value, age)
        };
        assert_eq!([get(0, 1), get(AGE_MIN - 1, 2), get(AGE_MAX, 3)], [(1, 0), (1, 999), (3, 0)]);
        let lifetimes = [0, 40, 5_000].map(|ms| lifetime(Duration::from_millis(ms)));
        assert_eq!(lifetimes, [AGE_MIN, 10_000, AGE_MAX]);
    }
}
