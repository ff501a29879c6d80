//! Makes an attach with a link repeatable: it keeps the device that is there, or clears the way for a new one.

use std::{path::Path, process::Command, time::Duration};

use tidewater_client::{Cluster, MetaCode, MetaError, OpenError, rpc};

use crate::{
    control::{Mount, ServerState, list, wait_until},
    error::{Error, Result},
    idle, link,
    registry::file,
    request::Request,
};

/// Returns the device that already serves `request` at its [link](Request::link), and starts its idle time again.
///
/// A device at that link is detached instead if it is lost, or if its volume no longer has the requested name. `helper`
/// and `timeout` are as in [`Mount::end`].
///
/// # Errors
///
/// Fails if the link belongs to another request, or if a device that must be replaced is in use.
pub async fn reuse(
    cluster: &Cluster,
    request: &Request,
    helper: fn() -> Command,
    timeout: Duration,
) -> Result<Option<Mount>> {
    let Some(path) = request.link.as_deref() else { return Ok(None) };
    let Some(mut mount) = linked_at(path)? else { return Ok(None) };
    if mount.volume != request.volume {
        return Err(Error::LinkTaken(path.to_path_buf()));
    }
    if mount.state == ServerState::Stopped {
        // If the restart leaves the device lost, the device is replaced below.
        drop(mount.restart(helper, timeout));
        mount = Mount::new(&mount.entry, &mount.record);
    }
    let failed = |source| OpenError::Meta { volume: request.volume.clone(), source };
    if mount.state != ServerState::Lost && mount.is_current(cluster).await.map_err(failed)? {
        // A snapshot is read-only whatever the request says.
        if mount.read_only != request.read_only && !mount.is_snapshot() {
            return Err(Error::LinkTaken(path.to_path_buf()));
        }
        let is_linked =
            || mount.link().is_some_and(|at| link::leads_to(at, &mount.record.target.source));
        // A concurrent attach creates its link last.
        wait_until(timeout, || is_linked() || !mount.entry.is_running());
        if idle::renew(&mount.entry).is_ok() && is_linked() {
            return Ok(Some(mount));
        }
    }
    let ended = mount.end(helper, timeout);
    // Once the old device is gone, an error from `end` no longer matters. An idle detach may have ended the device first.
    let is_released = mount.record.target.source.device().is_none();
    if is_released && wait_until(timeout, || !mount.entry.is_running()) {
        return Ok(None);
    }
    ended.map(|()| None)
}

/// The device that was attached with a link at `path`, whether or not that link resolves.
pub fn linked_at(path: &Path) -> Result<Option<Mount>> {
    let Some(path) = link::normalize(path) else { return Ok(None) };
    Ok(list()?.into_iter().find(|mount| mount.link() == Some(&path)))
}

impl Mount {
    /// Whether the device is still attached to the volume that now has the recorded name. This asks the cluster, because an idle
    /// server learns only after some seconds that its attachment has ended.
    pub async fn is_current(&self, cluster: &Cluster) -> Result<bool, MetaError> {
        let session = || self.entry.text(file::SESSION).and_then(|id| id.parse::<u64>().ok());
        let before = session();
        let Some(volume) = find_volume(cluster, &self.volume).await? else { return Ok(false) };
        let is_attached = volume.attachments.iter().any(|held| Some(held.session) == before);
        // A new server continues the attachment under a new session.
        let is_resuming = Mount::new(&self.entry, &self.record).state == ServerState::Resuming;
        let has_restarted = is_resuming || session() != before;
        Ok(volume.id == self.record.volume_id && (is_attached || has_restarted))
    }
}

/// Looks up a volume by its name, or by `VOLUME@SNAPSHOT`.
async fn find_volume(cluster: &Cluster, name: &str) -> Result<Option<rpc::Volume>, MetaError> {
    let of_snapshot = name.rsplit_once('@').map(|(volume, _)| volume);
    for name in [name].into_iter().chain(of_snapshot) {
        match cluster.get_volume(rpc::GetVolumeRequest { name: name.to_owned() }).await {
            Err(error) if error.code == MetaCode::NotFound => {}
            found => return found.map(Some),
        }
    }
    Ok(None)
}
