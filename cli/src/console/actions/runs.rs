//! Runs each action as a process of this binary, with the login's certificate and without a shell.
//!
//! An action may take hours, so it depends on neither the request nor the browser that started it.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    os::unix::fs::FileExt as _,
    path::Path,
    process::Stdio,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    time::Duration,
};

use anyhow::Context as _;
use serde::Serialize;
use tempfile::{TempDir, tempfile};
use tidewater_base::process::PARENT_VARIABLE;
use tidewater_client::Cluster;
use tidewater_join::refusal;
use tidewater_proto::{
    rpc,
    tls::{Credentials, DIR_VARIABLE, Mode},
};
use tokio::{
    process::{Child, Command},
    sync::Semaphore,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::CommandLine;
use crate::{
    commands::form,
    console::{api::Api, logins::Login, repositories},
    failure::{Code, Failure},
};

const RUNNING_MAX: usize = 16;
/// Ended runs whose results are kept.
const KEPT_MAX: u64 = 64;
const OUTPUT_BYTES_MAX: usize = 64 << 10;
/// How long one request waits for the end of a run.
const WAIT: Duration = Duration::from_secs(1);
const RECORD_TIMEOUT: Duration = Duration::from_secs(10);

pub(in crate::console) struct Runs {
    api: Arc<Api>,
    by_id: Mutex<BTreeMap<u64, Arc<Run>>>,
    permits: Arc<Semaphore>,
}

/// The output goes to unnamed files, because closed pipes would fail a command that outlives the console.
struct Run {
    stdout: File,
    stderr: File,
    succeeded: OnceLock<bool>,
    ended: CancellationToken,
}

#[derive(Serialize)]
pub(in crate::console) struct Progress {
    /// Absent while the command runs.
    succeeded: Option<bool>,
    stdout: String,
    stderr: String,
}

impl Runs {
    pub(in crate::console) fn new(api: Arc<Api>) -> Self {
        Self { api, by_id: Mutex::default(), permits: Arc::new(Semaphore::new(RUNNING_MAX)) }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Run>>> {
        self.by_id.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the id of the run.
    pub(in crate::console) async fn start(
        &self,
        login: &Login,
        line: &CommandLine,
    ) -> Result<u64, Failure> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            Failure::new(Code::Conflict, format!("the console already runs {RUNNING_MAX} actions"))
                .hint("wait for one of them, or use the CLI")
        })?;
        let directory = login.tls_directory()?;
        let tls = directory.as_ref().map(TempDir::path);
        // The record comes first, so that no action is missing from the audit log.
        self.record(login, line, tls).await?;
        let (mut child, run) = self.spawn(login, line, tls).context("cannot start the command")?;

        let mut runs = self.lock();
        let id = runs.last_key_value().map_or(1, |(last, _)| last + 1);
        runs.retain(|&old, run| old + KEPT_MAX > id || !run.ended.is_cancelled());
        runs.insert(id, Arc::clone(&run));
        let api = Arc::clone(&self.api);
        tokio::spawn(async move {
            let status = child.wait().await;
            drop(directory);
            drop(permit);
            api.cache.clear();
            run.succeeded.get_or_init(|| status.is_ok_and(|status| status.success()));
            run.ended.cancel();
        });
        Ok(id)
    }

    async fn record(
        &self,
        login: &Login,
        line: &CommandLine,
        tls: Option<&Path>,
    ) -> Result<(), Failure> {
        let credentials = tls.map(|directory| Credentials::load(directory, Mode::Require));
        let cluster = Cluster::builder()
            .endpoints(self.api.cluster().endpoints())
            .tls(credentials.transpose()?)
            .timeout(RECORD_TIMEOUT)
            .build()?;
        let request = rpc::RecordConsoleActionRequest {
            user: login.user.clone(),
            subject: line.subject.clone(),
            command: line.to_string(),
        };
        let recorded = cluster.record_console_action(request).await;
        recorded.map(drop).map_err(|error| refusal(error).hint("the action was not started"))
    }

    fn spawn(
        &self,
        login: &Login,
        line: &CommandLine,
        tls: Option<&Path>,
    ) -> io::Result<(Child, Arc<Run>)> {
        let run = Run {
            stdout: tempfile()?,
            stderr: tempfile()?,
            succeeded: OnceLock::new(),
            ended: CancellationToken::new(),
        };
        // This path stays valid when an upgrade replaces the binary.
        let child = Command::new("/proc/self/exe")
            .arg0("tidewater")
            .args(line.words())
            .env("TIDEWATER_ENDPOINT", self.api.cluster().endpoints().join(","))
            // An empty value selects plaintext, so the command never falls back to a certificate of this host.
            .env(DIR_VARIABLE, tls.map(Path::as_os_str).unwrap_or_default())
            // Without TLS, some commands name their actor after this variable.
            .env("USER", login.user.split('@').next().unwrap_or_default())
            .env(form::VARIABLE, serde_json::to_string(&line.ids)?)
            .env_remove(repositories::VARIABLE)
            .env_remove(PARENT_VARIABLE)
            .stdin(Stdio::null())
            .stdout(run.stdout.try_clone()?)
            .stderr(run.stderr.try_clone()?)
            .spawn()?;
        Ok((child, Arc::new(run)))
    }

    /// Waits briefly for the end of a run, and returns its output so far.
    pub(in crate::console) async fn wait(&self, id: u64) -> Result<Progress, Failure> {
        let run = self.lock().get(&id).cloned();
        let run =
            run.ok_or_else(|| Failure::new(Code::NotFound, format!("there is no run {id}")))?;
        timeout(WAIT, run.ended.cancelled()).await.ok();
        let succeeded = run.succeeded.get().copied();
        let read = |file| tail(file).context("cannot read the command's output");
        Ok(Progress { succeeded, stdout: read(&run.stdout)?, stderr: read(&run.stderr)? })
    }
}

/// Reads the last `OUTPUT_BYTES_MAX` bytes of a command's output, because errors are printed last.
fn tail(file: &File) -> io::Result<String> {
    let skipped = file.metadata()?.len().saturating_sub(OUTPUT_BYTES_MAX as u64);
    let mut bytes = vec![0; OUTPUT_BYTES_MAX];
    let length = file.read_at(&mut bytes, skipped)?;
    let omission = if skipped > 0 { "…" } else { "" };
    Ok(format!("{omission}{}", String::from_utf8_lossy(&bytes[..length])))
}
