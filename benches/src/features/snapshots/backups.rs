//! Measures how a backup's time depends on the size of its repository and on encryption, and how many requests a prune
//! sends.

use std::{
    collections::{BTreeSet, HashMap},
    fmt::Write as _,
    fs,
    path::Path,
    process::Command,
    sync::{Arc, Mutex},
    time::Instant,
};

use anyhow::{Context as _, ensure};
use axum::{
    Router,
    extract::{Query, State},
    http::{Method, Uri},
    response::IntoResponse,
};
use rand::Rng as _;
use serde_json::Value;
use tidewater_client::BlockDeviceExt as _;
use tidewater_launcher::{Cluster, binary};

use super::{BLOCK, MIB, create, fill, snapshot};
use crate::{number::median, table::print_row};

const OTHER_BACKUPS: usize = 20_000;
const RUNS: usize = 5;
/// Even, so that each kind of repository goes first equally often.
const PAIRS: usize = 8;
const GARBAGE_OBJECTS: usize = 20_000;
/// The number of keys in a page of an S3 listing.
const PAGE: usize = 1000;

/// Runs `tidewater`, and returns its output.
fn tidewater(args: &[&str], variables: &[(&str, &str)]) -> anyhow::Result<Value> {
    let mut command = Command::new(binary()?);
    command.args(args).args(["-o", "json"]).envs(variables.iter().copied());
    let output = command.output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}

/// Times the first backup of a 1 MiB volume, in repositories with one other backup and with many.
pub(super) fn beside_others(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.block_on(async {
        fill(&create(cluster, "large", 64 << 30).await?, 1 << 30, BLOCK).await?;
        fill(&create(cluster, "small", MIB).await?, MIB, MIB).await?;
        // An earlier snapshot makes the backup search for a base.
        snapshot(cluster, "small", "earlier".to_owned()).await
    })?;
    let directory = tempfile::tempdir()?;
    let endpoint = cluster.endpoints().join(",");
    let back_up = |volume: &str, repository: &Path| {
        let repository = repository.to_str().context("the path is not UTF-8")?;
        tidewater(
            &["backup", "create", volume, "--repo", repository],
            &[("TIDEWATER_ENDPOINT", &endpoint)],
        )
    };
    let repositories = ["few", "many"].map(|name| directory.path().join(name));
    for (repository, others) in repositories.iter().zip([1, OTHER_BACKUPS]) {
        let created = back_up("large", repository)?;
        let id = created["id"].as_str().context("the backup has no id")?;
        let manifest = |id: &str| repository.join(format!("backups/{id}.json"));
        // Only the hash in an id is checked, so each link is a valid manifest. These sort after every real date.
        for number in 1..others {
            fs::hard_link(manifest(id), manifest(&format!("9{number:015}{}", &id[16..])))?;
        }
    }
    let mut times_ms = [Vec::new(), Vec::new()];
    for _ in 0..RUNS {
        for (repository, times_ms) in repositories.iter().zip(&mut times_ms) {
            // Earlier releases wrote no records of volumes, which is the slower case.
            fs::remove_dir_all(repository.join("volumes"))?;
            let started = Instant::now();
            back_up("small", repository)?;
            times_ms.push(started.elapsed().as_millis());
        }
    }
    let [few, many] = times_ms.map(|mut times_ms| {
        times_ms.sort_unstable();
        times_ms[RUNS / 2]
    });
    print_row![
        format!("backup of 1 MiB beside 1 other backup and beside {OTHER_BACKUPS}"),
        format!("{few} and {many} ms"),
        "at most twice as long",
    ];
    Ok(())
}

/// Alternates between unencrypted and encrypted repositories. Incompressible data, a local directory and a restore to one
/// replica give the cipher its largest share of the work.
pub(super) fn encryption(cluster: &Cluster, bytes: u64) -> anyhow::Result<()> {
    cluster.block_on(async {
        let volume = create(cluster, "random", bytes).await?;
        let mut chunk = vec![0_u8; MIB as usize];
        rand::rng().fill(&mut chunk[..]);
        for offset in (0..bytes).step_by(MIB as usize) {
            // Prevents deduplication.
            chunk[..8].copy_from_slice(&offset.to_le_bytes());
            volume.write_at(offset, chunk.clone()).await?;
        }
        snapshot(cluster, "random", "all".to_owned()).await
    })?;
    let directory = cluster.directory().display();
    let endpoint = cluster.endpoints().join(",");
    let repository = format!("{directory}/repository");
    let key = format!("{directory}/backup.key");
    fs::write(&key, rand::random::<[u8; 32]>())?;
    let rates = |key: &str| {
        let mut variables = vec![
            ("TIDEWATER_ENDPOINT", endpoint.as_str()),
            ("TIDEWATER_BACKUP_REPO", repository.as_str()),
        ];
        // A new repository refuses an empty variable.
        if !key.is_empty() {
            variables.push(("TIDEWATER_BACKUP_KEY_FILE", key));
        }
        let rate = |args: &[&str]| {
            let started = Instant::now();
            tidewater(args, &variables)?;
            anyhow::Ok((bytes / MIB) as f64 / started.elapsed().as_secs_f64())
        };
        let backup = rate(&["backup", "create", "random@all"])?;
        let restore = rate(&["backup", "restore", "random", "copy", "--replicas", "1"])?;
        let id = tidewater(&["volume", "delete", "copy", "--yes"], &variables)?["id"].to_string();
        tidewater(&["volume", "trash", "purge", &id, "--confirm", "copy"], &variables)?;
        fs::remove_dir_all(&repository)?;
        anyhow::Ok([backup, restore])
    };
    // Warms the caches.
    rates("")?;
    let mut pairs = [[[0.0; 2]; 2]; PAIRS];
    for (number, pair) in pairs.iter_mut().enumerate() {
        for side in [number % 2, 1 - number % 2] {
            pair[side] = rates(["", &key][side])?;
        }
    }
    for (step, name) in ["backup", "restore"].into_iter().enumerate() {
        let [plain, encrypted] = [0, 1].map(|side| median(pairs.map(|pair| pair[side][step])));
        let mut costs =
            pairs.map(|[plain, encrypted]| 100.0 * (1.0 - encrypted[step] / plain[step]));
        costs.sort_by(f64::total_cmp);
        let cost = median(costs);
        let [least, .., most] = costs;
        print_row![
            format!("{name} of {} MiB, plain and encrypted; cost in {PAIRS} pairs", bytes / MIB),
            format!("{plain:.0} and {encrypted:.0} MiB/s; {cost:.1} % ({least:.0} to {most:.0} %)"),
            "at most 10 %",
        ];
    }
    Ok(())
}

/// An S3 bucket that keeps only its keys.
#[derive(Default)]
struct Bucket {
    keys: BTreeSet<String>,
    requests: usize,
}

async fn serve(
    State(bucket): State<Arc<Mutex<Bucket>>>,
    Query(query): Query<HashMap<String, String>>,
    method: Method,
    uri: Uri,
    body: String,
) -> impl IntoResponse {
    let mut bucket = bucket.lock().expect("not poisoned");
    bucket.requests += 1;
    let key = uri.path().trim_start_matches("/bucket/");
    let mut reply = String::new();
    match (method.as_str(), query.get("prefix")) {
        ("PUT", _) => drop(bucket.keys.insert(key.to_owned())),
        ("DELETE", _) => drop(bucket.keys.remove(key)),
        ("POST", _) => {
            for (key, _) in body.split("<Key>").skip(1).filter_map(|tail| tail.split_once('<')) {
                bucket.keys.remove(key);
            }
            reply.push_str("<DeleteResult/>");
        }
        (_, Some(prefix)) => {
            let start = query.get("continuation-token").unwrap_or(prefix).clone();
            let mut keys = bucket.keys.range(start..).take_while(|key| key.starts_with(prefix));
            reply.push_str("<ListBucketResult>");
            for key in keys.by_ref().take(PAGE) {
                let tail = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>";
                write!(reply, "<Contents><Key>{key}</Key>{tail}</Contents>").ok();
            }
            if let Some(next) = keys.next() {
                write!(reply, "<NextContinuationToken>{next}</NextContinuationToken>").ok();
            }
            reply.push_str("</ListBucketResult>");
        }
        // Without backups, a prune reads only repository.json.
        _ => reply.push_str(r#"{"format":1}"#),
    }
    ([("etag", "\"0\""), ("last-modified", "Thu, 01 Jan 2026 00:00:00 GMT")], reply)
}

/// Counts all requests of a prune that removes every object.
pub(super) fn prune_requests() -> anyhow::Result<()> {
    let keys = (0..GARBAGE_OBJECTS).map(|number| format!("objects/00/{number:064x}")).collect();
    let bucket = Arc::new(Mutex::new(Bucket { keys, requests: 0 }));
    let runtime = tokio::runtime::Runtime::new()?;
    let listener = runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let router = Router::new().fallback(serve).with_state(Arc::clone(&bucket));
    runtime.spawn(axum::serve(listener, router).into_future());
    let variables = [
        ("AWS_ACCESS_KEY_ID", "bench"),
        ("AWS_SECRET_ACCESS_KEY", "bench"),
        ("AWS_SESSION_TOKEN", ""),
        ("NO_PROXY", "127.0.0.1"),
    ];
    tidewater(
        &["backup", "prune", "--repo", "s3://bucket", "--s3-endpoint", &endpoint],
        &variables,
    )?;
    let bucket = bucket.lock().expect("not poisoned");
    ensure!(!bucket.keys.iter().any(|key| key.starts_with("objects/")), "objects remain");
    print_row![
        format!("S3 requests per 1,000 objects in a prune of {GARBAGE_OBJECTS}"),
        format!("{:.1}", 1000.0 * bucket.requests as f64 / GARBAGE_OBJECTS as f64),
        "at most 10",
    ];
    Ok(())
}
