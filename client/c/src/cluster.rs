//! Connections to a cluster.

use std::ffi::{c_char, c_int};

use tidewater_bindings::{ConnectSettings, Failure};
use tidewater_client::{Cluster, VolumeRef, blocking::wait};

use crate::{
    arguments::{
        self, check_known, optional_duration, optional_path, optional_text, output, required, text,
    },
    error::{free, guard},
};

/// A connection to a cluster.
pub struct tw_cluster(pub(crate) Cluster);

/// The options of tw_connect.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct tw_connect_options {
    /// The host:port addresses of meta nodes, separated by commas. The default is $TIDEWATER_ENDPOINT, or else
    /// 127.0.0.1:7400.
    pub endpoints: *const c_char,
    /// The directory of a certificate. The default is $TIDEWATER_TLS_DIR, or else plaintext.
    pub tls_dir: *const c_char,
    /// The timeout of each management call. The default is 10 s.
    pub timeout_ms: u32,
    /// Must be zero.
    pub reserved: [u64; 8],
}

/// Connects to a cluster, and checks that a meta node answers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_connect(
    options: *const tw_connect_options,
    cluster: *mut *mut tw_cluster,
) -> c_int {
    guard(|| unsafe {
        let cluster = output(cluster, "cluster")?;
        let options = arguments::options(options);
        check_known(0, &options.reserved)?;
        let settings = ConnectSettings {
            endpoints: optional_text(options.endpoints, "endpoints")?,
            tls_directory: optional_path(options.tls_dir),
            timeout: optional_duration(options.timeout_ms),
        };
        *cluster = Box::into_raw(Box::new(tw_cluster(wait(settings.connect())?)));
        Ok(())
    })
}

/// Frees a connection, which may be NULL. The volumes that it has opened stay open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_disconnect(cluster: *mut tw_cluster) {
    unsafe { free(cluster) }
}

/// Returns a reference to the volume `name` of `cluster`.
pub(crate) unsafe fn named(
    cluster: *const tw_cluster,
    name: *const c_char,
) -> Result<VolumeRef, Failure> {
    unsafe { Ok(required(cluster, "cluster")?.0.volume(text(name, "name")?)) }
}
