//! A gateway of a run, as its clients and the nemesis know it.

use std::{
    net::SocketAddr,
    sync::{Mutex, MutexGuard, atomic::AtomicBool},
};

use tidewater_launcher::Daemon;

use super::announce_attach;
use crate::recorder::{Call, ProcessLog, Recorder};

pub(crate) struct Gateway<'a> {
    pub(crate) daemon: Daemon,
    pub(crate) address: SocketAddr,
    pub(crate) is_paused: AtomicBool,
    recorder: &'a Recorder,
    /// `None` if the history does not track the attachment, as for a shared volume. Locked because the
    /// nemesis restarts gateways while clients connect.
    attachment: Option<Mutex<Attachment<'a>>>,
}

/// The attach operation of the current gateway process.
pub(crate) struct Attachment<'a> {
    log: ProcessLog<'a>,
    call: Call,
    is_ready: bool,
}

impl<'a> Attachment<'a> {
    /// Records the attach's invocation. Call before starting the process.
    pub(crate) fn announce(recorder: &'a Recorder) -> Self {
        let (log, call) = announce_attach(recorder);
        Self { log, call, is_ready: false }
    }
}

impl<'a> Gateway<'a> {
    /// Describes a gateway at `address`. Pass `attachment` to track its attaches in the history.
    pub(crate) fn new(
        daemon: Daemon,
        address: SocketAddr,
        recorder: &'a Recorder,
        attachment: Option<Attachment<'a>>,
    ) -> Self {
        let is_paused = AtomicBool::new(false);
        let attachment = attachment.map(Mutex::new);
        Self { daemon, address, is_paused, recorder, attachment }
    }

    fn attachment(&self) -> Option<MutexGuard<'_, Attachment<'a>>> {
        Some(self.attachment.as_ref()?.lock().expect("no panic while held"))
    }

    /// Records a new attach. Call after the old process has died and before the new one starts, so that a
    /// connection belongs to the session seen both before and after connecting.
    pub(crate) fn starts_anew(&self) {
        if let Some(mut last) = self.attachment() {
            if !last.is_ready {
                let call = last.call.clone();
                last.log.info(&call, "the gateway has ended");
            }
            *last = Attachment::announce(self.recorder);
        }
    }

    /// The current session id, which is the number of the logical process that attached.
    pub(crate) fn session(&self) -> Option<u64> {
        self.attachment()?.log.session
    }

    /// Completes the attach once a client has connected. Returns false if the gateway has restarted since
    /// `session`.
    pub(crate) fn has_attached(&self, session: Option<u64>) -> bool {
        let Some(mut now) = self.attachment() else { return true };
        if now.log.session != session {
            return false;
        }
        if !std::mem::replace(&mut now.is_ready, true) {
            now.log.ok(&now.call, None);
        }
        true
    }
}
