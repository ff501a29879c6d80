//! Feeds the production planner a made-up, skewed load, so that its decisions meet the faults.
//!
//! The simulated clients are far too slow to overload a server, and their requests take no device time.

use std::fmt;

use tidewater_meta::sim::Command;
use tidewater_proto::ids::ServerId;

use crate::{
    content::SEGMENTS,
    meta::{VOLUME, segment},
    queue::{MS, Micros, SECOND},
    world::{Event, World},
};

/// The planner's step, and the telemetry interval.
const STEP: Micros = SECOND;
/// How long the load keeps its hot segment and its kind of request.
const PHASE: Micros = 15 * SECOND;
/// Requests per second. The hot segment overloads the slow servers, s1 and s5, and no other.
const HOT: f64 = 150.0;
const COLD: f64 = 10.0;
const SLOW_LIMIT: f64 = 100.0;
const FAST_LIMIT: f64 = 1_000.0;

/// The planner's decisions that were carried out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Decisions {
    /// Decisions that handed over primaries.
    pub handovers: u64,
    /// Those of the handovers that followed a client to its host.
    pub follows: u64,
    /// Decisions that started a migration.
    pub copies: u64,
}

impl fmt::Display for Decisions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { handovers, follows, copies } = self;
        write!(
            f,
            "{handovers} handovers ({follows} to a client) and {copies} copies by the planner"
        )
    }
}

impl Decisions {
    /// Counts an accepted command if it is a decision.
    pub(crate) fn observe(&mut self, command: &Command) {
        self.handovers += u64::from(command.is_planned_handover());
        self.follows += u64::from(command.is_handover_to_program());
        self.copies += u64::from(command.is_planned_copy());
    }
}

impl World {
    /// The planner's decisions so far.
    pub fn decisions(&self) -> Decisions {
        self.decisions
    }

    pub(crate) fn start_planner(&mut self) {
        let enable = Command::enable_planner(STEP / MS);
        self.meta.core.apply(0, &enable).expect("the settings are valid");
        self.queue.put(STEP, Event::Telemetry);
    }

    /// Reports one interval of load. Reads call for a handover, and writes for a copy.
    pub(crate) fn report_load(&mut self) {
        self.queue.put(STEP, Event::Telemetry);
        let now = self.queue.now();
        // A round can end only once migrations stop.
        if !self.injecting || self.meta.down_until > now {
            return;
        }
        if now.is_multiple_of(PHASE) {
            // The operator's migrations pin the volume.
            self.operate(Command::unpin(VOLUME));
        }
        let phase = now / PHASE;
        let hot = phase % SEGMENTS;
        let writes = phase / SEGMENTS % 3 == 2;
        let rates = |index| match (index == hot, writes) {
            (false, _) => [COLD, COLD],
            (true, false) => [HOT, COLD],
            (true, true) => [COLD, HOT],
        };
        let load: Vec<_> = (0..SEGMENTS).map(|i| (segment(i as u32), rates(i))).collect();
        let limit = |id: ServerId| if id.0 % 4 == 1 { SLOW_LIMIT } else { FAST_LIMIT };
        let reporting = self.servers.iter().filter(|(_, server)| server.is_registered());
        let limits: Vec<_> = reporting.map(|(&id, _)| (id, limit(id))).collect();
        for command in self.meta.core.plan_load(&load, &limits, now / MS) {
            self.operate(command);
        }
    }
}
