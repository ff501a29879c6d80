//! Light writes to a Tidewater cluster that is waiting for its turn.
//!
//! A shard without client I/O for 5 s compacts its mixed slots. That work would slow down the store being
//! measured, count as its disk traffic, and give Tidewater a fresh start for every run.

use std::{
    sync::mpsc::{self, RecvTimeoutError},
    thread::{self, JoinHandle},
    time::Duration,
};

use anyhow::{Context, anyhow};

use crate::scene::Scene;

const INTERVAL: Duration = Duration::from_millis(500);

/// Writes one block to each filled segment every [`INTERVAL`], until it is stopped or dropped.
pub(super) struct Trickle {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl Trickle {
    pub(super) fn start(scene: &Scene) -> anyhow::Result<Self> {
        let mut nbd = scene.connect()?;
        let offsets = scene.segment_offsets();
        let (stop, stopped) = mpsc::channel();
        let thread = thread::spawn(move || -> anyhow::Result<()> {
            loop {
                for &offset in &offsets {
                    nbd.write(offset, &[1; 4096], false)?;
                }
                if stopped.recv_timeout(INTERVAL) != Err(RecvTimeoutError::Timeout) {
                    return Ok(nbd.disconnect()?);
                }
            }
        });
        Ok(Self { stop, thread })
    }

    /// Waits until the connection is closed. A gateway does more work per request while it has two.
    pub(super) fn stop(self) -> anyhow::Result<()> {
        drop(self.stop);
        let ended = self.thread.join().map_err(|_| anyhow!("the trickle thread panicked"))?;
        ended.context("writing to a waiting cluster")
    }
}
