//! The steps from mount to unmount that the servers of volumes and of backups share.

use std::{
    fs::{self, File},
    future::pending,
    io::{self, Write as _},
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    time::sleep,
};

use crate::{
    error::{Context as _, Error, Result},
    exports::Exports,
    helper::{Helper, Task},
    keeper, nbd,
    registry::{CLOSED, Entry, Record, Role, file},
    target::mounted_device,
};

const KEEPER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(10);

/// SIGTERM and SIGINT. The default is for a process that does not handle them.
#[derive(Default)]
pub(crate) struct StopSignals(Option<[Signal; 2]>);

impl StopSignals {
    pub(crate) fn listen() -> io::Result<Self> {
        Ok(Self(Some([signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?])))
    }

    pub(crate) fn are_handled(&self) -> bool {
        self.0.is_some()
    }

    /// Waits for a signal, or forever if they are not handled.
    pub(crate) async fn received(&mut self) {
        let Some([terminate, interrupt]) = &mut self.0 else { return pending().await };
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    }
}

/// Creates the mount point and returns its canonical path.
pub(crate) fn mount_point(given: &Path) -> Result<PathBuf> {
    let directory = fs::create_dir_all(given).and_then(|()| given.canonicalize());
    let directory = directory.context(format!("create {}", given.display()))?;
    if directory.to_str().is_none() {
        let reason = format!("{} is not valid UTF-8", directory.display());
        return Err(Error::with_hint(reason, "choose another directory"));
    }
    if mounted_device(&directory)?.is_some() {
        return Err(Error::AlreadyMounted(given.to_path_buf()));
    }
    Ok(directory)
}

/// Lets a new mount outlive this process, if the kernel allows that.
pub(crate) async fn start_keeper(entry: &Entry, exports: &mut Exports) {
    if exports.can_hand_over {
        let connection = exports.fuse.as_ref().map(|fuse| Arc::clone(&fuse.device));
        keep_keeper(entry.clone(), connection, exports.helper);
        let began = Instant::now();
        while !entry.process(Role::Keeper).is_some_and(|keeper| keeper.is_ready)
            && began.elapsed() < KEEPER_TIMEOUT
        {
            sleep(POLL).await;
        }
    }
    exports.devices.iter_mut().for_each(nbd::Device::dismiss_guard);
}

pub(crate) fn keep_keeper(entry: Entry, connection: Option<Arc<File>>, helper: Helper) {
    let watch = move || keeper::keep_running(&entry, Role::Keeper, connection.as_deref(), helper);
    if let Err(error) = thread::Builder::new().name("keeper".to_owned()).spawn(watch) {
        tracing::warn!(%error, "cannot start the mount's keeper");
    }
}

/// Waits until the file system is unmounted or the device is detached. Each signal starts an attempt to do so.
pub(crate) async fn released(record: &Record, exports: &Exports, signals: &mut StopSignals) {
    let release = async {
        loop {
            signals.received().await;
            let task = Task::Release(record.target.clone());
            if let Err(error) = task.run_while_stopping(exports.helper).await {
                let line = error.explain("release", &record.volume) + "\n";
                drop(io::stderr().write_all(line.as_bytes()));
            }
        }
    };
    tokio::select! {
        () = exports.unused() => {}
        () = release => {}
    }
}

/// Passes the server's result to the commands that wait for it, and removes the entry.
pub(crate) fn finish(entry: &Entry, result: Result<()>) -> Result<()> {
    let text = result.as_ref().map_or_else(Error::with_causes, |()| CLOSED.to_owned());
    drop(entry.overwrite(file::RESULT, &text));
    entry.remove();
    result
}
