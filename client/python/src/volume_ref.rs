//! The class `VolumeRef`.

use std::path::PathBuf;

use pyo3::{
    exceptions::{PyTypeError, PyValueError},
    prelude::*,
    types::{PyDict, PyMapping},
};
use tidewater_bindings::{CreateSettings, Handle, OpenSettings, SecretSource, label_changes};
use tidewater_client::{CloneOptions, LimitChanges};

use crate::{
    call::{OrRaise as _, duration, items, wait},
    info::{self, DURABILITIES, MODES},
    session::Session,
};

/// A reference to a volume by name. Created by `Cluster.volume`.
#[pyclass(frozen, module = "tidewater")]
pub(crate) struct VolumeRef(Handle<tidewater_client::VolumeRef>);

impl VolumeRef {
    pub(crate) fn new(volume: tidewater_client::VolumeRef) -> Self {
        Self(Handle::new(volume))
    }

    fn get(&self, py: Python<'_>) -> PyResult<&tidewater_client::VolumeRef> {
        self.0.get().or_raise(py)
    }
}

/// Parses the argument `name`, which must be one of `choices`.
fn choice<T: Copy>(name: &str, word: &str, choices: &[(&str, T)]) -> PyResult<T> {
    let chosen = choices.iter().find(|(choice, _)| *choice == word);
    chosen.map(|&(_, value)| value).ok_or_else(|| {
        let words: Vec<_> = choices.iter().map(|(choice, _)| choice).collect();
        PyValueError::new_err(format!("{name} must be one of {words:?}, not {word:?}"))
    })
}

#[pymethods]
impl VolumeRef {
    /// The volume's name.
    #[getter]
    fn name(&self, py: Python<'_>) -> PyResult<&str> {
        Ok(self.get(py)?.name())
    }

    fn __repr__(&self, py: Python<'_>) -> PyResult<String> {
        Ok(format!("<tidewater.VolumeRef {:?}>", self.name(py)?))
    }

    /// Creates the volume, whose size must be a multiple of 4,096 bytes. A key file or a passphrase encrypts it.
    #[pyo3(signature = (size, *, replicas=None, durability="sync", labels=None, key_file=None, passphrase=None))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords")]
    fn create(
        &self,
        py: Python<'_>,
        size: u64,
        replicas: Option<u8>,
        durability: &str,
        labels: Option<&Bound<'_, PyMapping>>,
        key_file: Option<PathBuf>,
        passphrase: Option<String>,
    ) -> PyResult<()> {
        let settings = CreateSettings {
            replicas: replicas.unwrap_or_default(),
            durability: choice("durability", durability, &DURABILITIES)?,
            secret: SecretSource { key_file, passphrase },
            labels: items(labels)?.into_iter().collect(),
        };
        wait(py, settings.create(self.get(py)?, size))
    }

    /// Opens the volume, or one of its snapshots, and returns a `Volume`.
    ///
    /// `mode` is "exclusive", "shared" or "read-only". `take_over` fences conflicting holders instead of failing. The
    /// cluster ends an `expiring` attachment after 12 seconds without a heartbeat. At most `queue_depth` operations are
    /// in flight (128), and each is retried for `io_timeout` seconds (30).
    #[pyo3(signature = (
        mode="exclusive", *, snapshot=None, key_file=None, passphrase=None, program=None, instance=None,
        take_over=false, expiring=false, queue_depth=None, io_timeout=None,
    ))]
    #[expect(clippy::too_many_arguments, reason = "they are keywords")]
    fn open<'py>(
        &self,
        py: Python<'py>,
        mode: &str,
        snapshot: Option<String>,
        key_file: Option<PathBuf>,
        passphrase: Option<String>,
        program: Option<String>,
        instance: Option<String>,
        take_over: bool,
        expiring: bool,
        queue_depth: Option<usize>,
        io_timeout: Option<f64>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let settings = OpenSettings {
            mode: choice("mode", mode, &MODES)?,
            snapshot,
            secret: SecretSource { key_file, passphrase },
            program,
            instance,
            take_over,
            expiring,
            queue_depth,
            io_timeout: duration("io_timeout", io_timeout)?,
        };
        let named = self.get(py)?;
        let session = Session::new(wait(py, settings.open(named.clone()))?);
        py.import("tidewater._file")?.call_method1("Volume", (session, named.name()))
    }

    /// Describes the volume.
    fn info<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        info::volume(py, wait(py, self.get(py)?.info())?)
    }

    /// Grows the volume, which may be open.
    fn resize(&self, py: Python<'_>, size: u64) -> PyResult<()> {
        wait(py, self.get(py)?.resize(size))
    }

    /// Renames the volume, and returns a reference to the new name.
    fn rename(&self, py: Python<'_>, name: &str) -> PyResult<Self> {
        wait(py, self.get(py)?.rename(name)).map(Self::new)
    }

    /// Moves the volume to the trash, from which it can be restored for 24 hours.
    fn delete(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.get(py)?.delete())
    }

    /// Sets the given labels atomically, and keeps the others. The value None removes a label.
    fn set_labels(&self, py: Python<'_>, labels: &Bound<'_, PyMapping>) -> PyResult<()> {
        wait(py, self.get(py)?.set_labels(label_changes(items(Some(labels))?)))
    }

    /// Sets `iops`, `bytes_per_second`, `burst` in seconds or `weight`, and keeps the others. None removes a limit.
    #[pyo3(signature = (**limits))]
    fn set_limits(&self, py: Python<'_>, limits: Option<&Bound<'_, PyDict>>) -> PyResult<()> {
        let mut changes = LimitChanges::default();
        for (name, value) in limits.into_iter().flatten() {
            changes = match name.extract::<&str>()? {
                "iops" => changes.iops(value.extract::<Option<u64>>()?),
                "bytes_per_second" => changes.bytes_per_second(value.extract::<Option<u64>>()?),
                "burst" => changes.burst(duration("burst", value.extract()?)?),
                "weight" => changes.weight(value.extract::<Option<u32>>()?),
                other => return Err(PyTypeError::new_err(format!("there is no limit {other:?}"))),
            };
        }
        wait(py, self.get(py)?.set_limits(changes))
    }

    /// Takes a crash-consistent snapshot. The volume may be open.
    fn snapshot(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        wait(py, self.get(py)?.snapshot(name))
    }

    /// Lists the volume's snapshots, oldest first.
    fn snapshots<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyAny>>> {
        info::snapshots(py, wait(py, self.get(py)?.snapshots())?)
    }

    /// Lists the snapshots that were taken together with this one, including itself.
    fn group<'py>(&self, py: Python<'py>, snapshot: &str) -> PyResult<Vec<Bound<'py, PyAny>>> {
        info::snapshots(py, wait(py, self.get(py)?.group(snapshot))?)
    }

    /// Deletes a snapshot that has no clones.
    fn delete_snapshot(&self, py: Python<'_>, name: &str) -> PyResult<()> {
        wait(py, self.get(py)?.delete_snapshot(name))
    }

    /// Creates the writable volume `name` from a snapshot, without copying data. It may be larger than the snapshot.
    #[pyo3(signature = (snapshot, name, *, size=None, labels=None))]
    fn clone_to(
        &self,
        py: Python<'_>,
        snapshot: &str,
        name: &str,
        size: Option<u64>,
        labels: Option<&Bound<'_, PyMapping>>,
    ) -> PyResult<Self> {
        let mut options = size.into_iter().fold(CloneOptions::default(), CloneOptions::size_bytes);
        for (key, value) in items::<String>(labels)? {
            options = options.label(key, value);
        }
        wait(py, self.get(py)?.clone_with(snapshot, name, options)).map(Self::new)
    }

    /// Clones the snapshots of a group, either all or none. `names` maps each volume to the name of its clone.
    fn clone_group(
        &self,
        py: Python<'_>,
        snapshot: &str,
        names: &Bound<'_, PyMapping>,
    ) -> PyResult<Vec<Self>> {
        let names = items::<String>(Some(names))?;
        let clones = wait(py, self.get(py)?.clone_group(snapshot, &names))?;
        Ok(clones.into_iter().map(Self::new).collect())
    }

    /// Copies the data that a clone inherits, so that it no longer depends on its snapshot.
    fn flatten(&self, py: Python<'_>) -> PyResult<()> {
        wait(py, self.get(py)?.flatten())
    }

    /// Returns the volume, which must not be open, to the contents of a snapshot.
    fn roll_back(&self, py: Python<'_>, snapshot: &str) -> PyResult<()> {
        wait(py, self.get(py)?.roll_back(snapshot))
    }

    /// Like `roll_back`, for all volumes of the snapshot's group.
    fn roll_back_group(&self, py: Python<'_>, snapshot: &str) -> PyResult<()> {
        wait(py, self.get(py)?.roll_back_group(snapshot))
    }

    /// Returns the offset and size of each range that changed between two snapshots, or since `old`.
    #[pyo3(signature = (old, new=None))]
    fn changed_ranges(
        &self,
        py: Python<'_>,
        old: &str,
        new: Option<&str>,
    ) -> PyResult<Vec<(u64, u64)>> {
        let ranges = wait(py, self.get(py)?.changed_ranges(old, new))?;
        Ok(ranges.into_iter().map(|range| (range.start, range.end - range.start)).collect())
    }
}
