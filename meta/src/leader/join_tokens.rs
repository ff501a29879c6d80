//! Expires join tokens.

use std::time::Duration;

use crate::{
    consensus::Consensus,
    state::{command::Command, join::Op},
};

const TICK: Duration = Duration::from_secs(1);

/// Records each expiry, so that a later leader with a slower clock cannot accept the token.
pub(crate) async fn run(consensus: &Consensus) {
    loop {
        tokio::time::sleep(TICK).await;
        let now_ms = consensus.wall_ms();
        let is_due =
            consensus.view().state.security.join.tokens.iter().any(|(_, row)| row.due_ms <= now_ms);
        if is_due && consensus.led_term().is_some() {
            consensus.attempt(Command::Join(Op::Sweep), "cannot expire join tokens").await;
        }
    }
}
