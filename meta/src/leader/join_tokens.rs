//! Expires join tokens.

use std::time::Duration;

use crate::{
    consensus::Consensus,
    fleet::Millis,
    health::clocks::SteadyClock,
    state::{
        ClusterState,
        command::Command,
        join::{Op, TTLS_MS},
    },
};

const TICK: Duration = Duration::from_secs(1);
/// See [`SteadyClock`]. A token that has expired by the leader's clock is refused during this delay too.
const STEP_DELAY: Millis = 3_600_000;

/// Records each expiry, so that a later leader with a slower clock cannot accept the token.
pub(crate) async fn run(consensus: &Consensus) {
    let mut clock = SteadyClock::new(consensus.now(), consensus.wall_ms());
    loop {
        tokio::time::sleep(TICK).await;
        let wall_ms = consensus.wall_ms();
        clock.observe(consensus.now(), wall_ms);
        let due = next(&consensus.view().state, &clock, wall_ms);
        if let Some(op) = due.filter(|_| consensus.led_term().is_some()) {
            consensus.attempt(Command::Join(op), "cannot expire join tokens").await;
        }
    }
}

fn next(state: &ClusterState, clock: &SteadyClock, wall_ms: u64) -> Option<Op> {
    let tokens = &state.security.join.tokens;
    // A sweep ends every token that is due, so each of their deadlines must be certain.
    let mut due = tokens.values().map(|row| row.due_ms).filter(|&ms| ms <= wall_ms).peekable();
    if due.peek().is_some() && due.all(|ms| clock.has_passed(ms, STEP_DELAY)) {
        return Some(Op::Sweep);
    }
    let (id, _) = tokens.iter().find(|(_, row)| {
        row.stage.is_open() && clock.is_misdated(row.due_ms, *TTLS_MS.end(), STEP_DELAY)
    })?;
    Some(Op::Delete { id: id.clone() })
}
