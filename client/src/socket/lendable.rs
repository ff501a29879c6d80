//! Half of a socket, which its owner can lend to an I/O thread.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio_util::task::AbortOnDropHandle;

use crate::offload::IoThreads;

/// Holds the half `H`, or the job that will return it together with a `T`. Dropping it cancels the job.
pub(super) struct Lendable<H, T> {
    /// `None` during a job, and after a job has failed to return it.
    half: Option<H>,
    job: Option<AbortOnDropHandle<(H, io::Result<T>)>>,
}

impl<H: Send + 'static, T: Send + 'static> Lendable<H, T> {
    pub(super) fn new(half: H) -> Self {
        Self { half: Some(half), job: None }
    }

    /// Returns the half unless it is lent.
    pub(super) fn here(&mut self) -> Option<&mut H> {
        self.half.as_mut()
    }

    /// Starts `job` with the half, which must be [here](Self::here).
    pub(super) fn lend<F>(&mut self, threads: IoThreads<'_>, job: impl FnOnce(H) -> F)
    where
        F: Future<Output = (H, io::Result<T>)> + Send + 'static,
    {
        let half = self.half.take().expect("a half is lent once at a time");
        self.job = Some(threads.spawn(job(half)));
    }

    /// Waits for the job's result, and takes the half back.
    pub(super) fn poll_job(&mut self, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        let job = self.job.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        let ended = ready!(Pin::new(job).poll(context));
        self.job = None;
        let (half, result) = ended?;
        self.half = Some(half);
        Poll::Ready(result)
    }
}
