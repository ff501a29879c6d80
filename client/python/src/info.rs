//! Converts the client's descriptions into the data classes of `tidewater._info`, whose fields have the same order.

use pyo3::prelude::*;
use tidewater_client::{AttachmentInfo, Durability, Mode, SnapshotInfo, SnapshotState, VolumeInfo};

type Object<'py> = PyResult<Bound<'py, PyAny>>;

pub(crate) const MODES: [(&str, Mode); 3] =
    [("exclusive", Mode::Exclusive), ("shared", Mode::Shared), ("read-only", Mode::ReadOnly)];
pub(crate) const DURABILITIES: [(&str, Durability); 2] =
    [("sync", Durability::Sync), ("flush", Durability::Flush)];

fn name_of<T: PartialEq>(names: &[(&'static str, T)], value: &T) -> &'static str {
    names.iter().find(|(_, named)| named == value).expect("each value has a name").0
}

fn class<'py>(py: Python<'py>, name: &str) -> Object<'py> {
    py.import("tidewater._info")?.getattr(name)
}

pub(crate) fn volume(py: Python<'_>, volume: VolumeInfo) -> Object<'_> {
    let limits = volume.limits;
    let burst = limits.burst.map(|burst| burst.as_secs_f64());
    let limits =
        class(py, "Limits")?.call1((limits.iops, limits.bytes_per_second, burst, limits.weight))?;
    let attachments = volume.attachments.into_iter().map(|held| attachment(py, held));
    class(py, "VolumeInfo")?.call1((
        volume.id,
        volume.name,
        volume.size_bytes,
        volume.replicas,
        name_of(&DURABILITIES, &volume.durability),
        volume.created,
        volume.is_encrypted,
        volume.parent.map(|parent| (parent.volume, parent.snapshot)),
        limits,
        volume.labels,
        attachments.collect::<PyResult<Vec<_>>>()?,
    ))
}

fn attachment(py: Python<'_>, attachment: AttachmentInfo) -> Object<'_> {
    let AttachmentInfo { session, mode, program, instance, host, created, .. } = attachment;
    class(py, "AttachmentInfo")?.call1((
        session,
        name_of(&MODES, &mode),
        program,
        instance,
        host,
        created,
    ))
}

pub(crate) fn snapshots(
    py: Python<'_>,
    snapshots: Vec<SnapshotInfo>,
) -> PyResult<Vec<Bound<'_, PyAny>>> {
    let class = class(py, "SnapshotInfo")?;
    let convert = |snapshot: SnapshotInfo| {
        class.call1((
            snapshot.id,
            snapshot.volume,
            snapshot.name,
            snapshot.size_bytes,
            snapshot.created,
            snapshot.state == SnapshotState::Ready,
            snapshot.is_scheduled,
            snapshot.clones,
        ))
    };
    snapshots.into_iter().map(convert).collect()
}
