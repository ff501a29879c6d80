//! A `SeaweedFS` server on the loopback address.

pub(crate) mod proxy;

use std::{env, fs, path::PathBuf};

use crate::{
    shell::{Background, Shell},
    tool::skip,
};

pub(crate) const BUCKET: &str = "backups";
/// Has versioning and Object Lock.
pub(crate) const LOCKED_BUCKET: &str = "locked";
pub(crate) const WRITER: &str = "tidewater-test";
/// The id of a key that may only read and list.
pub(crate) const READER: &str = "tidewater-reader";
const SECRET: &str = "tidewater-test-secret";

/// The `weed` binary that scripts/deps.sh installs, or else one on the `PATH`.
pub(crate) fn binary() -> Option<PathBuf> {
    let path = |name| env::var_os(name).map(PathBuf::from);
    let caches = path("XDG_CACHE_HOME").or_else(|| Some(path("HOME")?.join(".cache")));
    let cache = path("TIDEWATER_CACHE").or_else(|| Some(caches?.join("tidewater")));
    let search = env::var_os("PATH").unwrap_or_default();
    let directories =
        cache.map(|c| c.join("seaweedfs/bin")).into_iter().chain(env::split_paths(&search));
    let found = directories.map(|directory| directory.join("weed")).find(|weed| weed.is_file());
    if found.is_none() {
        skip("SeaweedFS is not installed; `make deps-system` installs it with micromamba or conda");
    }
    found
}

/// Sets the endpoint and credentials of `shell`.
pub(crate) fn connect(shell: &mut Shell, port: u16, key_id: &str) {
    for (variable, value) in [
        ("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{port}").as_str()),
        ("AWS_ENDPOINT_URL_S3", ""),
        ("AWS_CA_BUNDLE", ""),
        ("AWS_ACCESS_KEY_ID", key_id),
        ("AWS_SECRET_ACCESS_KEY", SECRET),
        ("AWS_SESSION_TOKEN", ""),
        ("AWS_REGION", "us-east-1"),
        ("NO_PROXY", "127.0.0.1"),
    ] {
        shell.set(variable, value);
    }
}

/// Starts a server with both buckets, and sets the endpoint and credentials of `shell` to it. Also returns its port.
pub(crate) fn start(
    weed: &std::path::Path,
    shell: &mut Shell,
    directory: &std::path::Path,
) -> (Background, u16) {
    let identity = serde_json::json!({ "identities": [{
        "name": "test",
        "credentials": [{ "accessKey": WRITER, "secretKey": SECRET }],
        "actions": ["Admin", "Read", "Write", "List"],
    }, {
        "name": "reader",
        "credentials": [{ "accessKey": READER, "secretKey": SECRET }],
        "actions": ["Read", "List"],
    }]});
    fs::create_dir(directory.join("weed")).expect("writable");
    fs::write(directory.join("s3.json"), identity.to_string()).expect("writable");
    let [master, volume, filer, s3] = [(); 4].map(|()| (shell.port(), shell.port()));
    let ports = [("master", master), ("volume", volume), ("filer", filer), ("s3", s3)]
        .map(|(part, (http, grpc))| format!("-{part}.port={http} -{part}.port.grpc={grpc}"))
        .join(" ");
    connect(shell, s3.0, WRITER);
    let weed = format!("'{}' -logtostderr", weed.display());
    let server = shell.start(&format!(
        "{weed} server -dir=weed -ip=127.0.0.1 -ip.bind=127.0.0.1 -master.telemetry=false {ports} \
         -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0 \
         -filer -filer.localSocket=filer.sock \
         -s3 -s3.config=s3.json -s3.localSocket=s3.sock -s3.port.iceberg=0 >weed.log 2>&1"
    ));
    let admin = format!(
        "{weed} shell -master=127.0.0.1:{}.{} -filer=127.0.0.1:{}.{}",
        master.0, master.1, filer.0, filer.1
    );
    shell.await_code(&format!(": >/dev/tcp/127.0.0.1/{}", s3.0), 0);
    // Uploads fail until the volume server has registered its 32 volumes.
    shell.await_code(&format!("echo volume.list | {admin} | grep 'volume:[0-9]*/32'"), 0);
    shell.run(&format!("echo s3.bucket.create -name {BUCKET} | {admin}"));
    shell.run(&format!("echo s3.bucket.create -name {LOCKED_BUCKET} -withLock | {admin}"));
    (server, s3.0)
}
