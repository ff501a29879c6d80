//! Hand-made requests of chunkservers and clients that are older than release 0.4.0.

use rocksdb::{DB, IteratorMode, Options};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, Daemon, wait_until};
use tidewater_proto::{
    feature_level::{BASE, OLDEST},
    frame::Frame,
    header::VERSION,
    link,
    record::ServerAddress,
    rpc::{self, attachments_client::AttachmentsClient, meta_client::MetaClient},
    transport,
};
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};

use super::{configure_meta, unpack};
use crate::{
    scene::HEAL_LIMIT,
    telemetry::{await_output, ok, small, start},
};

const META: Daemon = Daemon::Meta(0);
const TOO_OLD: u32 = OLDEST - 1;
const REMEDY: &str = "with all its processes stopped";

/// Makes one call to the meta node. The client library would retry a refusal, and add fields that older releases lack.
fn call<T>(
    cluster: &Cluster,
    method: impl AsyncFnOnce(MetaClient<Channel>) -> Result<Response<T>, Status>,
) -> Result<T, Status> {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(META))).unwrap();
    cluster.block_on(async {
        let channel = endpoint.timeout(HEAL_LIMIT).connect().await.unwrap();
        method(MetaClient::new(channel)).await.map(Response::into_inner)
    })
}

/// The run with which `server` last registered, from the state of the stopped meta node.
fn archived_run(cluster: &Cluster, server: u64) -> u64 {
    let path = cluster.directory().join(META.to_string()).join("db");
    let db = DB::open_cf_for_read_only(&Options::default(), path, ["state"], false).unwrap();
    let rows = db.iterator_cf(db.cf_handle("state").unwrap(), IteratorMode::Start);
    let mut rows = rows.filter_map(|row| serde_json::from_slice::<Value>(&row.unwrap().1).ok());
    let row = rows.find(|row| row["id"] == server && row["store"].is_string());
    row.expect("the server has a row")["run"].as_u64().unwrap()
}

fn level(cluster: &Cluster) -> u32 {
    cluster.status_of(META).unwrap().feature_level
}

#[track_caller]
fn assert_names_remedy(refusal: &str) {
    assert!(refusal.contains(REMEDY), "{refusal:?}");
}

#[test]
fn an_older_chunkserver_blocks_the_raise_and_is_refused_after_it() {
    let mut cluster = unpack("a992f4f", small());
    // The test sends the heartbeats of both archived servers, which must not count as dead in between.
    configure_meta(&cluster, r#"server-dead-after = "1h""#);
    let runs = [1, 2].map(|server| archived_run(&cluster, server));
    cluster.restart(META).unwrap();
    let heartbeat = |server: u64, supported_level| {
        let run = runs[server as usize - 1];
        let request = rpc::HeartbeatRequest { server, run, supported_level, ..Default::default() };
        call(&cluster, async |mut meta| meta.heartbeat(request).await)
    };

    let refusal = wait_until("the leader to name the older server", HEAL_LIMIT, || {
        heartbeat(2, TOO_OLD).map_err(|status| status.to_string())?;
        heartbeat(1, OLDEST).map_err(|status| status.to_string())?;
        let request = rpc::GetVolumeRequest { name: "v".to_owned() };
        let found = call(&cluster, async |mut meta| meta.get_volume(request).await);
        let refusal = found.expect_err("the leader serves no volume before the raise");
        if refusal.message().contains("s2") { Ok(refusal) } else { Err(refusal.to_string()) }
    })
    .unwrap();
    assert_eq!(refusal.code(), Code::Unavailable, "clients must retry: {refusal}");
    assert!(!refusal.message().contains("s1"), "{refusal}");
    let status = ok(&cluster, "cluster upgrade status");
    assert!(status["state"] == "waiting" && status["level"] == BASE, "{status}");
    await_output(&cluster, "health", |health| {
        let mut findings = health["items"].as_array().into_iter().flatten();
        findings.any(|finding| finding["code"] == "UPGRADE_BLOCKED" && finding["subject"] == "s2")
    });

    // Release 0.4.0 is recent enough.
    wait_until("the raise", HEAL_LIMIT, || {
        heartbeat(2, OLDEST).map_err(|status| status.to_string())?;
        let level = level(&cluster);
        (level == OLDEST).then_some(()).ok_or(format!("level {level}"))
    })
    .unwrap();

    assert_names_remedy(heartbeat(2, TOO_OLD).unwrap_err().message());
    let register = |supported_level| {
        let address = cluster.address(Daemon::Chunkserver(0)).to_string();
        let request = rpc::RegisterServerRequest {
            store: "new".to_owned(),
            run: 1,
            topology: Some(rpc::Topology { host: "h3".to_owned(), ..Default::default() }),
            control: address.clone(),
            shards: vec![address],
            supported_level,
            ..Default::default()
        };
        call(&cluster, async |mut meta| meta.register_server(request).await)
    };
    assert_names_remedy(register(TOO_OLD).unwrap_err().message());
    assert_eq!(cluster.servers().unwrap().len(), 2);
    assert_eq!(register(OLDEST).unwrap().server, 3);
}

/// Connects to the chunkserver's first shard, and returns its reply to the hello of `client`.
fn greet_shard(cluster: &Cluster, client: rpc::HelloClient) -> rpc::Welcome {
    let address = cluster.server(Daemon::Chunkserver(0)).unwrap().address.unwrap();
    let shard = ServerAddress::try_from(&address).unwrap().shards[0];
    let hello = rpc::Hello {
        version: VERSION.into(),
        cluster: cluster.status_of(META).unwrap().cluster,
        who: Some(rpc::hello::Who::Client(client)),
        ..Default::default()
    };
    cluster.block_on(async {
        let (input, output) = transport::connect(shard, None).await.unwrap();
        let (mut reader, sender, writer) = link::over(input, output);
        sender.send(&Frame::Hello(hello));
        tokio::select! {
            reply = reader.next() => match reply {
                Ok(Some(Frame::Welcome(welcome))) => welcome,
                other => panic!("{other:?}"),
            },
            ended = writer.run() => panic!("{ended:?}"),
        }
    })
}

/// A client without either feature would read zeroes where a clone inherits data.
#[test]
fn a_client_that_would_misread_clones_is_refused() {
    let cluster = start(small());
    let attach = |reads_snapshots| {
        let request =
            rpc::AttachRequest { volume: "v".to_owned(), reads_snapshots, ..Default::default() };
        call(&cluster, async |mut meta| meta.attach(request).await)
    };
    assert_names_remedy(attach(false).unwrap_err().message());
    assert_eq!(ok(&cluster, "attach list v")["items"], Value::Array(Vec::new()));
    let rpc::Attachment { volume, session, .. } = attach(true).unwrap().attachment.unwrap();

    let greet = |block_maps| {
        let client = rpc::HelloClient { volume, session, block_maps, ..Default::default() };
        greet_shard(&cluster, client).refused
    };
    assert_names_remedy(&greet(false));
    assert_eq!(greet(true), "");
}

#[test]
fn health_names_the_host_of_an_outdated_client() {
    let cluster = start(small());
    let request = rpc::AttachRequest {
        volume: "v".to_owned(),
        host: "forgotten".to_owned(),
        reads_snapshots: true,
        ..Default::default()
    };
    let reply = call(&cluster, async |mut meta| meta.attach(request).await).unwrap();
    let heartbeats = rpc::SessionHeartbeats {
        cluster: cluster.status_of(META).unwrap().cluster,
        sessions: vec![reply.attachment.unwrap().session],
        ..Default::default()
    };
    wait_until("a heartbeat to arrive", HEAL_LIMIT, || {
        cluster.block_on(async {
            let address = format!("http://{}", cluster.address(META));
            let channel = Endpoint::from_shared(address).unwrap().connect_lazy();
            let sent = AttachmentsClient::new(channel).send_heartbeats(heartbeats.clone()).await;
            sent.map_err(|status| status.to_string())
        })
    })
    .unwrap();
    await_output(&cluster, "health", |health| {
        let mut findings = health["items"].as_array().into_iter().flatten();
        findings.any(|finding| {
            finding["code"] == "CLIENT_OUTDATED" && finding["subject"] == "forgotten"
        })
    });
}
