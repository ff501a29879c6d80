//! Renews the leases of busy segments, fetches their locations, and reports their direct reads.

use std::{
    collections::BTreeMap,
    io,
    rc::{Rc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use tidewater_proto::{
    locations::LEASE,
    peer::{Action as Ask, Refusal, Reply},
    rpc,
};
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use super::{Direct, Gate, OpenDevice, PAUSE_US, PERIOD_US, Segment};
use crate::session::{dial::Dial, router::Router};

/// Locations that go unused for this time are dropped, and so is the state of a segment that has not been busy.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
const OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The time after which a file that could not be opened is tried again.
const REOPEN_PAUSE: Duration = Duration::from_mins(1);

enum FileState {
    /// The file closes when no segment has a lease on it.
    Open(Weak<OpenDevice>),
    FailedAt(Instant),
}

struct Renewer<'a, D: Dial> {
    router: &'a Router<D>,
    direct: &'a Direct,
    /// By the file's header.
    files: Mutex<BTreeMap<Bytes, FileState>>,
}

/// Runs until the future is dropped, unless the session has no direct reads.
pub(in crate::session) async fn renew_leases<D: Dial>(router: Rc<Router<D>>) {
    let Some(direct) = &router.direct else { return };
    let renewer = Renewer { router: &router, direct, files: Mutex::default() };
    let mut tasks = FuturesUnordered::new();
    loop {
        for index in direct.unstarted.take() {
            let segment = Rc::clone(&direct.segments.borrow()[&index]);
            tasks.push(renewer.follow(index, segment));
        }
        tokio::select! {
            biased;
            Some(()) = tasks.next() => {}
            () = direct.added.notified() => {}
        }
    }
}

impl<D: Dial> Renewer<'_, D> {
    /// Sends one segment's requests, one at a time, until the segment is no longer busy.
    async fn follow(&self, index: u32, segment: Rc<Segment>) {
        let mut swept_at = Instant::now();
        loop {
            if timeout(LEASE, segment.due.notified()).await.is_err() {
                segment.close_files();
                if segment.locations.borrow().has_unreported() {
                    drop(self.ask(index, &segment).await);
                }
                if timeout(SWEEP_INTERVAL, segment.due.notified()).await.is_err() {
                    break;
                }
            }
            if swept_at.elapsed() >= SWEEP_INTERVAL {
                swept_at = Instant::now();
                segment.locations.borrow_mut().sweep();
            }
            let is_paused = self.router.map.now() < segment.paused_until.get();
            if !is_paused && segment.locations.borrow().has_work() {
                self.renew(index, &segment).await;
            } else {
                segment.close_files();
            }
        }
        self.direct.segments.borrow_mut().remove(&index);
    }

    async fn ask(&self, index: u32, segment: &Segment) -> Option<Reply> {
        let changes = self.direct.changes.to_vec().into_iter();
        let in_flight: Vec<_> = changes.filter(|(of, _)| *of == index).map(|(_, at)| at).collect();
        let mut request = segment.locations.borrow_mut().ask(self.router.map.now(), &in_flight);
        request.accepts_share = Some(self.direct.activity.borrow().is_mostly_located);
        self.router.ask_local_primary(index, Ask::Locate(Box::new(request))).await
    }

    async fn renew(&self, index: u32, segment: &Segment) {
        let pause = |micros| segment.pause(self.router.map.now() + micros);
        let mut reply = match self.ask(index, segment).await {
            Some(Reply::Located(reply)) => *reply,
            Some(Reply::Refused(Refusal::Invalid)) => return pause(PAUSE_US),
            // The reads that now go to the primary will find the new route, token or connection.
            _ => return pause(PERIOD_US),
        };
        let mut files = BTreeMap::new();
        for lease in &mut reply.devices {
            if let Some(file) = self.open(lease.file.take().unwrap_or_default()).await {
                files.insert(lease.device, file);
            }
        }
        if files.is_empty() {
            return pause(PAUSE_US);
        }
        reply.devices.retain(|lease| files.contains_key(&lease.device));
        segment.files.replace(files);
        segment.locations.borrow_mut().learn(reply);
    }

    async fn open(&self, name: rpc::SlotFileName) -> Option<Rc<OpenDevice>> {
        let mut files = self.files.lock().await;
        match files.get(&name.header) {
            Some(FileState::Open(file)) if file.strong_count() > 0 => return file.upgrade(),
            Some(FileState::FailedAt(at)) if at.elapsed() < REOPEN_PAUSE => return None,
            _ => {}
        }
        let opened = timeout(OPEN_TIMEOUT, self.direct.disks.open(name.clone())).await;
        match opened.map_err(io::Error::from).flatten() {
            Ok(file) => {
                let file = Rc::new(OpenDevice { file, gate: Gate::default() });
                files.insert(name.header, FileState::Open(Rc::downgrade(&file)));
                Some(file)
            }
            Err(error) => {
                let directory = String::from_utf8_lossy(&name.directory);
                tracing::debug!(%directory, %error, "cannot read a local device directly");
                files.insert(name.header, FileState::FailedAt(Instant::now()));
                None
            }
        }
    }
}
