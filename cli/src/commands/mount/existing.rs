//! Finds the mount or device that `--if-not-exists` keeps, and compares it with the command.

use std::path::Path;

use tidewater_client::rpc;
use tidewater_mount::{Driver, Error, Mount, Options, Partitions, Request, ServerState};

use crate::{
    commands::{Context, repeat::Comparison},
    failure::Failure,
    units::Span,
};

/// What a command would mount or attach.
#[derive(Clone, Copy)]
pub(in crate::commands) struct Wanted<'a> {
    pub(in crate::commands) request: &'a Request,
    pub(in crate::commands) options: &'a Options,
    /// Set only if the command names a driver.
    pub(in crate::commands) driver: Option<Driver>,
}

fn mounted_at(directory: &Path) -> Result<Option<Mount>, Failure> {
    match tidewater_mount::mounted_at(directory) {
        Err(Error::NotMounted(_)) => Ok(None),
        found => Ok(Some(found?)),
    }
}

impl Wanted<'_> {
    /// Finds the mount or raw device of a volume.
    pub(in crate::commands) async fn find(
        self,
        context: &Context,
    ) -> Result<Option<Mount>, Failure> {
        let request = self.request;
        let cluster = context.cluster.status(rpc::StatusRequest {}).await?.cluster;
        let found = if let Some(directory) = &request.directory {
            mounted_at(directory)?
        } else {
            let mut devices = tidewater_mount::list()?;
            devices.retain(|mount| {
                mount.directory.is_none()
                    && mount.volume == request.volume
                    && mount.volume_id().0 == cluster
            });
            devices.into_iter().min_by_key(|mount| mount.read_only != request.read_only)
        };
        let Some(mount) = found else { return Ok(None) };
        let mut comparison = self.compare(&mount)?;
        let own_cluster = Some(mount.volume_id().0).filter(|id| !id.is_empty());
        comparison.require_optional("its cluster", own_cluster, Some(&cluster));
        if mount.volume == request.volume && !mount.is_current(&context.cluster).await? {
            comparison.add("its attachment", "stale", "that of the volume which now has the name");
        }
        comparison.finish(&describe(&mount))?;
        Ok(Some(mount))
    }

    /// Finds the mount of a backup, which the request names as `VOLUME@ID`.
    pub(in crate::commands) fn find_backup(self) -> Result<Option<Mount>, Failure> {
        let Some(directory) = &self.request.directory else { return Ok(None) };
        let Some(mount) = mounted_at(directory)? else { return Ok(None) };
        self.compare(&mount)?.finish(&describe(&mount))?;
        Ok(Some(mount))
    }

    fn compare(self, mount: &Mount) -> Result<Comparison, Failure> {
        let Self { request, options, driver } = self;
        let mut comparison = Comparison::default();
        comparison.require("its volume", &mount.volume, &request.volume);
        if matches!(mount.state, ServerState::Lost | ServerState::Stopped) {
            comparison.add("its state", word(&mount.state), "serving");
        }
        // A snapshot is read-only whatever the request says.
        if !(mount.read_only && mount.is_snapshot()) {
            comparison.require_flag("--read-only", mount.read_only, request.read_only);
        }
        if let Some(driver) = driver {
            comparison.require("--driver", &word(&mount.driver), &word(&driver));
        }
        let wanted_options = options.mount_options.as_deref();
        comparison.require_optional("--mount-options", mount.mount_options(), wanted_options);
        compare_parts(&mut comparison, mount, &options.partitions);
        compare_serving(&mut comparison, &mount.request(), request);
        if let Some(link) = &request.link
            && tidewater_mount::linked_at(link)?.is_none_or(|linked| linked.device != mount.device)
        {
            let found = mount.link().map_or("none".into(), Path::to_string_lossy);
            comparison.add("--link", found, link.display());
        }
        Ok(comparison)
    }
}

fn word(variant: &impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_lowercase()
}

fn describe(mount: &Mount) -> String {
    match &mount.directory {
        Some(directory) => format!("a mount at {}", directory.display()),
        None => format!("a device for volume {:?}", mount.volume),
    }
}

fn compare_parts(comparison: &mut Comparison, mount: &Mount, wanted: &Partitions) {
    let partition = mount.partition().map(|partition| partition.number);
    let logical_volume = mount.logical_volume();
    match wanted {
        _ if mount.directory.is_none() => {
            let is_wanted = *wanted == Partitions::Detect;
            comparison.require_flag("--partitions", mount.shows_partitions(), is_wanted);
        }
        Partitions::Ignore => {
            comparison.require("--partition", &partition.unwrap_or_default(), &0);
            comparison.require_optional("--logical-volume", logical_volume.map(|v| &v.name), None);
        }
        Partitions::Select(number)
            if !logical_volume.is_some_and(|v| v.uses_partition(*number)) =>
        {
            comparison.require_optional("--partition", partition, Some(*number));
        }
        Partitions::LogicalVolume(name) if !logical_volume.is_some_and(|v| v.is_called(name)) => {
            let found = logical_volume.map(|volume| &volume.name);
            comparison.require_optional("--logical-volume", found, Some(name));
        }
        _ => {}
    }
}

fn compare_serving(comparison: &mut Comparison, found: &Request, wanted: &Request) {
    comparison.require_flag("--accept-handover", found.is_movable, wanted.is_movable);
    comparison.require_flag("--wait-for-space", found.waits_for_space, wanted.waits_for_space);
    comparison.require_optional("--volume-threads", found.threads, wanted.threads);
    let texts = |request: &Request| {
        let holder = request.holder.clone().unwrap_or_default();
        let given = |text: String| Some(text).filter(|text| !text.is_empty());
        let locked = request.keep_while_locked.as_ref().map(|path| path.display().to_string());
        [
            ("--detach-idle", request.detach_idle.map(|idle| Span(idle).to_string())),
            ("--keep-while-locked", locked),
            ("--program", given(holder.program)),
            ("--instance", given(holder.instance)),
            ("--host", given(holder.host)),
            ("--zone", given(holder.zone)),
            ("--region", given(holder.region)),
        ]
    };
    for ((flag, found), (_, wanted)) in texts(found).into_iter().zip(texts(wanted)) {
        comparison.require_optional(flag, found, wanted);
    }
}
