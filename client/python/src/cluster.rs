//! The class `Cluster`.

use std::{path::PathBuf, sync::Mutex};

use pyo3::{
    prelude::*,
    types::{PyMapping, PyTuple},
};
use tidewater_bindings::{ConnectSettings, Failure, Handle, label_filter};
use tidewater_client::VolumeFilter;

use crate::{
    call::{OrRaise as _, duration, items, wait},
    info,
    volume_ref::VolumeRef,
};

#[derive(FromPyObject)]
enum Endpoints {
    Joined(String),
    List(Vec<String>),
}

/// A connection to a cluster, which any number of threads may share.
///
/// `endpoints` are the host:port addresses of meta nodes, as a list or separated by commas. They default to
/// $TIDEWATER_ENDPOINT, or else 127.0.0.1:7400. `tls_dir` is the directory of a certificate, and defaults to
/// $TIDEWATER_TLS_DIR, or else plaintext. `timeout` bounds each management call, and defaults to 10 seconds.
#[pyclass(frozen, module = "tidewater")]
pub(crate) struct Cluster(Handle<Mutex<Option<tidewater_client::Cluster>>>);

impl Cluster {
    fn connection(&self, py: Python<'_>) -> PyResult<tidewater_client::Cluster> {
        let cluster = self.0.get().or_raise(py)?.lock().expect("no holder panics").clone();
        cluster.ok_or_else(Failure::closed).or_raise(py)
    }
}

#[pymethods]
impl Cluster {
    #[new]
    #[pyo3(signature = (endpoints=None, *, tls_dir=None, timeout=None))]
    fn new(
        py: Python<'_>,
        endpoints: Option<Endpoints>,
        tls_dir: Option<PathBuf>,
        timeout: Option<f64>,
    ) -> PyResult<Self> {
        let settings = ConnectSettings {
            endpoints: endpoints.map(|endpoints| match endpoints {
                Endpoints::Joined(joined) => joined,
                Endpoints::List(list) => list.join(","),
            }),
            tls_directory: tls_dir,
            timeout: duration("timeout", timeout)?,
        };
        Ok(Self(Handle::new(Mutex::new(Some(wait(py, settings.connect())?)))))
    }

    /// Returns a reference to the volume called `name`, without checking that it exists.
    fn volume(&self, py: Python<'_>, name: String) -> PyResult<VolumeRef> {
        Ok(VolumeRef::new(self.connection(py)?.volume(name)))
    }

    /// Lists the volumes that have all the given labels, sorted by name. The value None matches any value.
    #[pyo3(signature = (labels=None, *, prefix=None))]
    fn volumes<'py>(
        &self,
        py: Python<'py>,
        labels: Option<&Bound<'py, PyMapping>>,
        prefix: Option<String>,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let filter = label_filter(items(labels)?);
        let filter = prefix.into_iter().fold(filter, VolumeFilter::prefix);
        let volumes = wait(py, self.connection(py)?.volumes_matching(&filter))?;
        volumes.into_iter().map(|volume| info::volume(py, volume)).collect()
    }

    /// Takes snapshots called `name` of several volumes, at one point in time.
    fn snapshot_group<'py>(
        &self,
        py: Python<'py>,
        volumes: Vec<String>,
        name: &str,
    ) -> PyResult<Vec<Bound<'py, PyAny>>> {
        info::snapshots(py, wait(py, self.connection(py)?.snapshot_group(&volumes, name))?)
    }

    /// Releases the connection. References and open volumes remain usable.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.0.get().or_raise(py)?.lock().expect("no holder panics").take();
        Ok(())
    }

    fn __enter__(this: Bound<'_, Self>) -> Bound<'_, Self> {
        this
    }

    #[pyo3(signature = (*_exception))]
    fn __exit__(&self, py: Python<'_>, _exception: &Bound<'_, PyTuple>) -> PyResult<()> {
        self.close(py)
    }
}
