//! The Identity and Controller services. Every call that changes something is sent twice.

use std::{collections::BTreeSet, fmt::Debug};

use tidewater_client::{BlockDeviceExt as _, Cluster, Open, rpc};
use tidewater_csi::spec::{
    self,
    controller_client::ControllerClient,
    identity_client::IdentityClient,
    volume_capability::{AccessMode, access_mode::Mode},
    volume_content_source::{SnapshotSource, Type, VolumeSource},
};
use tidewater_launcher::Daemon;
use tonic::{Code, Status, transport::Channel};

use crate::support::{
    Plugin, Tidewater, block_capability, create_request, eventually, mount_capability,
};

const MIB: i64 = 1 << 20;
const BLOCK: usize = 4096;

struct Driver {
    plugin: Plugin,
    cluster: Cluster,
    tidewater: Tidewater,
}

/// Sends a request twice, checks that the outcomes agree, and returns the reply.
macro_rules! twice {
    ($driver:expr, $method:ident, $request:expr) => {{
        let request = $request;
        let first =
            $driver.client().$method(request.clone()).await.map(tonic::Response::into_inner);
        let second = $driver.client().$method(request).await.map(tonic::Response::into_inner);
        assert_eq!(first.as_ref().map_err(Status::code), second.as_ref().map_err(Status::code));
        second
    }};
}

impl Driver {
    async fn start(keep_deleted: &str) -> Self {
        let tidewater = Tidewater::start().await;
        let plugin =
            Plugin::start(&tidewater, "controller", &["--keep-deleted", keep_deleted]).await;
        Self { plugin, cluster: tidewater.client(), tidewater }
    }

    fn client(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.plugin.channel())
    }

    async fn create(&self, request: spec::CreateVolumeRequest) -> Result<spec::Volume, Status> {
        Ok(twice!(self, create_volume, request)?.volume.unwrap())
    }

    async fn empty(&self, name: &str) -> String {
        self.create(create_request(name, 4 * MIB)).await.unwrap().volume_id
    }

    async fn delete(&self, id: &str) -> Result<(), Status> {
        twice!(self, delete_volume, spec::DeleteVolumeRequest { volume_id: id.into() }).map(drop)
    }

    async fn expand(&self, id: &str, required_bytes: i64) -> Result<i64, Status> {
        let request = spec::ControllerExpandVolumeRequest {
            volume_id: id.into(),
            capacity_range: Some(spec::CapacityRange { required_bytes, limit_bytes: 0 }),
            volume_capability: None,
        };
        Ok(twice!(self, controller_expand_volume, request)?.capacity_bytes)
    }

    async fn snapshot(&self, volume: &str, name: &str) -> Result<spec::Snapshot, Status> {
        let source_volume_id = volume.into();
        let name = name.into();
        let request = spec::CreateSnapshotRequest { source_volume_id, name, ..Default::default() };
        Ok(twice!(self, create_snapshot, request)?.snapshot.unwrap())
    }

    async fn delete_snapshot(&self, id: &str) {
        twice!(self, delete_snapshot, spec::DeleteSnapshotRequest { snapshot_id: id.into() })
            .unwrap();
    }

    async fn snapshots(
        &self,
        request: spec::ListSnapshotsRequest,
    ) -> (Vec<spec::Snapshot>, String) {
        let page = self.client().list_snapshots(request).await.unwrap().into_inner();
        (page.entries.into_iter().map(|entry| entry.snapshot.unwrap()).collect(), page.next_token)
    }

    async fn listed(&self, max_entries: i32, token: &str) -> Result<(Vec<String>, String), Status> {
        let request = spec::ListVolumesRequest { max_entries, starting_token: token.into() };
        let page = self.client().list_volumes(request).await?.into_inner();
        let ids = page.entries.into_iter().map(|entry| entry.volume.unwrap().volume_id);
        Ok((ids.collect(), page.next_token))
    }

    async fn get(&self, id: &str) -> Result<spec::ControllerGetVolumeResponse, Status> {
        let request = spec::ControllerGetVolumeRequest { volume_id: id.into() };
        Ok(self.client().controller_get_volume(request).await?.into_inner())
    }

    /// The names of the volumes that Tidewater has, hidden or not.
    async fn stored(&self, trash: bool) -> Vec<String> {
        let listed = self
            .cluster
            .list_volumes(rpc::ListVolumesRequest { trash, ..Default::default() })
            .await
            .unwrap();
        listed.volumes.into_iter().map(|volume| volume.name).collect()
    }

    async fn row(&self, id: &str) -> rpc::Volume {
        self.cluster.get_volume(rpc::GetVolumeRequest { name: id.into() }).await.unwrap()
    }

    async fn write(&self, id: &str, block: usize, byte: u8) {
        let volume = self.cluster.volume(id).open(Open::exclusive()).await.unwrap();
        volume.write_at((block * BLOCK) as u64, vec![byte; BLOCK]).await.unwrap();
        volume.close().await.unwrap();
    }

    /// The first byte of each of the first `blocks` blocks.
    async fn read(&self, id: &str, blocks: usize) -> Vec<u8> {
        let volume = self.cluster.volume(id).open(Open::read_only()).await.unwrap();
        let data = volume.read_at(0, (blocks * BLOCK).try_into().unwrap()).await.unwrap();
        volume.close().await.unwrap();
        data.iter().step_by(BLOCK).copied().collect()
    }

    async fn await_nothing_stored(&self) {
        eventually("the hidden volumes to be purged", async || {
            (self.stored(false).await.is_empty() && self.stored(true).await.is_empty())
                .then_some(())
        })
        .await;
    }
}

fn with_source(name: &str, bytes: i64, source: Type) -> spec::CreateVolumeRequest {
    let volume_content_source = Some(spec::VolumeContentSource { r#type: Some(source) });
    spec::CreateVolumeRequest { volume_content_source, ..create_request(name, bytes) }
}

fn clone_of(name: &str, bytes: i64, id: &str) -> spec::CreateVolumeRequest {
    with_source(name, bytes, Type::Volume(VolumeSource { volume_id: id.into() }))
}

fn restore_of(name: &str, bytes: i64, id: &str) -> spec::CreateVolumeRequest {
    with_source(name, bytes, Type::Snapshot(SnapshotSource { snapshot_id: id.into() }))
}

fn with_parameters(name: &str, pairs: &[(&str, &str)]) -> spec::CreateVolumeRequest {
    let parameters = pairs.iter().map(|&(key, value)| (key.into(), value.into())).collect();
    spec::CreateVolumeRequest { parameters, ..create_request(name, 4 * MIB) }
}

fn code<T: Debug>(result: Result<T, Status>) -> Code {
    result.unwrap_err().code()
}

#[tokio::test]
async fn a_volume_is_created_expanded_and_deleted_once() {
    let mut driver = Driver::start("1h").await;
    let mut identity = IdentityClient::new(driver.plugin.channel());
    let info = identity.get_plugin_info(spec::GetPluginInfoRequest {}).await.unwrap().into_inner();
    assert_eq!(info.name, "csi.tidewater.dev");

    let volume = driver.create(create_request("a", 4 * MIB - 1)).await.unwrap();
    assert_eq!((volume.volume_id.as_str(), volume.capacity_bytes), ("csi/a", 4 * MIB));
    driver.plugin.restart().await;
    assert_eq!(driver.create(create_request("a", MIB)).await.unwrap(), volume);
    assert_eq!(code(driver.create(create_request("a", 8 * MIB)).await), Code::AlreadyExists);
    assert_eq!(
        code(driver.create(with_parameters("a", &[("replicas", "2")])).await),
        Code::AlreadyExists
    );
    assert_eq!(driver.stored(false).await, ["csi/a"]);

    let open = driver.cluster.volume("csi/a").open(Open::exclusive()).await.unwrap();
    assert_eq!(driver.expand("csi/a", 1 << 40).await.unwrap(), 1 << 40);
    assert_eq!(driver.expand("csi/a", MIB).await.unwrap(), 1 << 40, "a volume never shrinks");
    assert_eq!(driver.get("csi/a").await.unwrap().volume.unwrap().capacity_bytes, 1 << 40);
    assert_eq!(code(driver.delete("csi/a").await), Code::FailedPrecondition);
    open.close().await.unwrap();

    driver.delete("csi/a").await.unwrap();
    assert_eq!(code(driver.get("csi/a").await), Code::NotFound);
    assert_eq!(code(driver.expand("csi/a", MIB).await), Code::NotFound);
    assert_eq!(driver.stored(true).await, ["csi/a"], "the volume can still be restored");

    let awkward = format!(".a/b@c\t{}", "é".repeat(60));
    let id = driver.empty(&awkward).await;
    driver.snapshot(&id, &awkward).await.unwrap();
    assert_eq!(driver.listed(0, "").await.unwrap().0, [id]);
}

#[tokio::test]
async fn parameters_are_applied_and_bad_requests_leave_nothing_behind() {
    let driver = Driver::start("0s").await;
    for (pairs, expected) in [
        (("replica", "3"), Code::InvalidArgument),
        (("iopsLimit", "0"), Code::InvalidArgument),
        (("replicas", "4"), Code::ResourceExhausted),
        (("policy", "none"), Code::FailedPrecondition),
        (("tier", "hdd"), Code::FailedPrecondition),
        (("erasure", "8+2"), Code::FailedPrecondition),
    ] {
        let refusal = driver.create(with_parameters("a", &[pairs])).await.unwrap_err();
        assert_eq!(refusal.code(), expected, "{refusal}");
        assert!(refusal.message().contains(&format!("{:?}", pairs.0)), "{refusal}");
    }
    let access_mode = Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() });
    let shared = spec::VolumeCapability { access_mode, ..mount_capability("ext4") };
    for volume_capabilities in [vec![], vec![shared.clone()], vec![mount_capability("btrfs")]] {
        let request = spec::CreateVolumeRequest { volume_capabilities, ..create_request("a", MIB) };
        assert_eq!(code(driver.create(request).await), Code::InvalidArgument);
    }
    assert_eq!(code(driver.create(create_request("", MIB)).await), Code::InvalidArgument);
    assert_eq!(code(driver.create(create_request("a", 65 << 40)).await), Code::OutOfRange);
    assert_eq!(code(driver.create(clone_of("a", MIB, "none")).await), Code::NotFound);
    assert_eq!(code(driver.create(restore_of("a", MIB, "none")).await), Code::NotFound);
    assert_eq!(code(driver.snapshot("none", "s").await), Code::NotFound);
    assert_eq!(code(driver.delete("").await), Code::InvalidArgument);
    driver.delete_snapshot("none").await;
    assert!(driver.stored(false).await.is_empty() && driver.stored(true).await.is_empty());

    let pairs = [
        ("replicas", "2"),
        ("fsType", "xfs"),
        ("tier", "nvme"),
        ("erasure", "2+1"),
        ("erasureColdAfter", "1h"),
        ("sloP99", "5ms"),
        ("iopsLimit", "500"),
        ("bandwidthLimit", "10Mi"),
        ("burst", "2s"),
        ("weight", "300"),
        ("followProgram", "false"),
        ("onNodeLoss", "evict"),
    ];
    let plain = driver.empty("plain").await;
    let parameters = with_parameters("", &pairs).parameters;
    let clone = spec::CreateVolumeRequest { parameters, ..clone_of("clone", 300 * MIB, &plain) };
    for request in [with_parameters("new", &pairs), clone] {
        let volume = driver.create(request).await.unwrap();
        assert_eq!(volume.capacity_bytes, 300 * MIB, "XFS needs this much");
        assert_eq!(volume.volume_context["fsType"], "xfs");
        assert_eq!(volume.volume_context["onNodeLoss"], "evict");
        check_policies(&driver, &volume.volume_id).await;
    }

    for (capability, is_confirmed) in [(block_capability(), true), (shared, false)] {
        let request = spec::ValidateVolumeCapabilitiesRequest {
            volume_id: plain.clone(),
            volume_capabilities: vec![capability],
            ..Default::default()
        };
        let reply =
            driver.client().validate_volume_capabilities(request).await.unwrap().into_inner();
        assert_eq!(
            (reply.confirmed.is_some(), reply.message.is_empty()),
            (is_confirmed, is_confirmed)
        );
    }
}

async fn check_policies(driver: &Driver, id: &str) {
    let cluster = &driver.cluster;
    let row = driver.row(id).await;
    let limits = rpc::VolumeLimits {
        iops: Some(500),
        bytes_per_second: Some(10 << 20),
        burst_ms: Some(2_000),
        weight: Some(300),
        follow_program: Some(0),
    };
    assert_eq!((row.replicas, row.limits), (2, Some(limits)));
    let slos = cluster.list_slos(rpc::Empty {}).await.unwrap().slos;
    assert_eq!(slos.iter().find(|slo| slo.volume == id).unwrap().p99_us, Some(5_000));
    let tiers = cluster.list_tier_policies(rpc::Empty {}).await.unwrap().policies;
    let own = tiers.iter().find(|row| row.scope.as_ref().is_some_and(|scope| scope.volume() == id));
    assert_eq!(own.unwrap().policy.unwrap().pin(), rpc::Tier::Nvme);
    let request = rpc::ListCodingStatusRequest { volume: id.into() };
    let coding = cluster.list_coding_status(request).await.unwrap().volumes[0].policy.unwrap();
    let scheme = Some(rpc::ErasureScheme { data: 2, parity: 1 });
    assert_eq!(coding, rpc::ErasurePolicy { scheme, cold_after_ms: Some(3_600_000) });
}

#[tokio::test]
async fn snapshots_and_clones_outlive_their_sources() {
    let driver = Driver::start("0s").await;
    let source = driver.empty("source").await;
    driver.write(&source, 0, 1).await;
    let snapshot = driver.snapshot(&source, "s").await.unwrap();
    assert!(snapshot.ready_to_use && snapshot.size_bytes == 4 * MIB);
    driver.write(&source, 1, 2).await;
    let clone = driver.create(clone_of("clone", 4 * MIB, &source)).await.unwrap().volume_id;
    assert_eq!(code(driver.snapshot(&clone, "s").await), Code::AlreadyExists);
    assert_eq!(code(driver.create(create_request("clone", MIB)).await), Code::AlreadyExists);

    let reader = driver.cluster.volume(&clone).open(Open::read_only()).await.unwrap();
    driver.delete(&source).await.unwrap();
    assert_eq!(reader.read_at(4096, 4096).await.unwrap(), vec![2; BLOCK]);
    reader.close().await.unwrap();
    assert_eq!(driver.listed(0, "").await.unwrap().0, [clone.as_str()]);
    assert_eq!(
        driver.snapshots(spec::ListSnapshotsRequest::default()).await.0,
        std::slice::from_ref(&snapshot)
    );
    assert_eq!(driver.empty("source").await, source);
    assert_eq!(driver.read(&source, 2).await, [0, 0], "a namesake starts empty");

    let id = &snapshot.snapshot_id;
    assert_eq!(code(driver.create(restore_of("restored", MIB, id)).await), Code::OutOfRange);
    let restored = driver.create(restore_of("restored", 200 * MIB, id)).await.unwrap().volume_id;
    assert_eq!(driver.row(&restored).await.size_bytes, 200 << 20);
    driver.write(&restored, 199 * 256, 3).await;

    driver.delete_snapshot(id).await;
    assert_eq!(driver.snapshots(spec::ListSnapshotsRequest::default()).await.0, []);
    assert_eq!(code(driver.create(restore_of("late", 4 * MIB, id)).await), Code::NotFound);
    assert_eq!(driver.read(&restored, 2).await, [1, 0]);
    assert_eq!(driver.read(&clone, 2).await, [1, 2]);

    for id in [source, clone, restored] {
        driver.delete(&id).await.unwrap();
    }
    driver.await_nothing_stored().await;
}

#[tokio::test]
async fn a_chain_of_clones_never_reaches_the_ancestor_limit() {
    let driver = Driver::start("0s").await;
    let mut last = driver.empty("0").await;
    let mut flattened = Vec::new();
    for generation in 1..=10_u8 {
        driver.write(&last, usize::from(generation) - 1, generation).await;
        let clone = driver.create(clone_of(&generation.to_string(), 0, &last)).await.unwrap();
        driver.delete(&last).await.unwrap();
        last = clone.volume_id;
        flattened.extend(driver.row(&last).await.parent.is_empty().then_some(generation));
    }
    assert_eq!(flattened, [8]);
    assert_eq!(driver.read(&last, 10).await, [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]);
    driver.delete(&last).await.unwrap();
    driver.await_nothing_stored().await;
}

#[tokio::test]
async fn pages_continue_after_their_entries_are_deleted() {
    let driver = Driver::start("0s").await;
    let foreign =
        rpc::CreateVolumeRequest { name: "a".into(), size_bytes: 4096, ..Default::default() };
    driver.cluster.create_volume(foreign).await.unwrap();
    let mut taken = Vec::new();
    for name in ["a", "b", "c"] {
        let id = driver.empty(name).await;
        for number in 0..2 {
            taken.push(driver.snapshot(&id, &format!("{name}{number}")).await.unwrap());
        }
    }
    let list = |max_entries, token: &str, volume: &str, id: &str| {
        driver.snapshots(spec::ListSnapshotsRequest {
            max_entries,
            starting_token: token.into(),
            source_volume_id: volume.into(),
            snapshot_id: id.into(),
        })
    };
    assert_eq!(list(0, "", "csi/b", "").await.0, taken[2..4]);
    assert_eq!(list(0, "", "", &taken[1].snapshot_id).await.0, taken[1..2]);
    assert_eq!(list(0, "", "csi/b", &taken[1].snapshot_id).await.0, []);
    assert_eq!(list(0, "", "none", "").await.0, []);

    let (first, token) = list(3, "", "", "").await;
    assert_eq!(first, taken[..3]);
    driver.delete_snapshot(&taken[0].snapshot_id).await;
    driver.delete_snapshot(&taken[3].snapshot_id).await;
    assert_eq!(list(2, &token, "", "").await, (taken[4..].to_vec(), String::new()));

    let (first, token) = driver.listed(2, "").await.unwrap();
    assert_eq!(first, ["csi/a", "csi/b"]);
    driver.delete("csi/a").await.unwrap();
    assert_eq!(list(0, "", "csi/a", "").await.0, taken[1..2], "a snapshot alone keeps its volume");
    assert_eq!(driver.listed(2, &token).await.unwrap(), (vec!["csi/c".to_owned()], String::new()));
    assert_eq!(code(driver.listed(0, "invalid").await), Code::Aborted);
    assert_eq!(code(driver.listed(-1, "").await), Code::InvalidArgument);
}

#[tokio::test]
async fn a_crash_during_creation_neither_leaks_nor_exposes_a_partial_volume() {
    let mut driver = Driver::start("0s").await;
    let source = driver.empty("source").await;
    driver.write(&source, 0, 7).await;
    let mut kept = BTreeSet::from([source.clone()]);
    for round in 0..6 {
        let name = round.to_string();
        let id = format!("csi/{round}");
        let parameters = with_parameters("", &[("weight", "300"), ("sloP99", "1ms")]).parameters;
        let base = if round % 2 == 0 {
            clone_of(&name, 8 * MIB, &source)
        } else {
            create_request(&name, 8 * MIB)
        };
        let request = spec::CreateVolumeRequest { parameters, ..base };
        let mut client = driver.client();
        let sent = request.clone();
        let call = tokio::spawn(async move { client.create_volume(sent).await });
        // Polling without a pause usually finds the volume before it is complete.
        while !call.is_finished() && driver.stored(false).await.len() == kept.len() {}
        driver.plugin.restart().await;
        drop(call.await);

        if round >= 4 {
            // The orchestrator no longer wants the volume. A request that the dead process sent may still arrive.
            eventually("the deletion", async || {
                driver.delete(&id).await.unwrap();
                (driver.stored(false).await.len() == kept.len()).then_some(())
            })
            .await;
            continue;
        }
        eventually("the retry", async || driver.client().create_volume(request.clone()).await.ok())
            .await;
        let row = driver.row(&id).await;
        assert_eq!(
            (row.size_bytes, row.limits.and_then(|limits| limits.weight)),
            (8 << 20, Some(300))
        );
        assert_eq!(driver.read(&id, 1).await, [if round % 2 == 0 { 7 } else { 0 }]);
        kept.insert(id);
    }
    assert_eq!(BTreeSet::from_iter(driver.stored(false).await), kept);
}

#[tokio::test]
async fn condition_and_capacity_follow_the_cluster() {
    let mut driver = Driver::start("0s").await;
    let id = driver.empty("a").await;
    driver.write(&id, 0, 1).await;
    let condition = async |driver: &Driver| driver.get(&id).await.ok()?.status?.volume_condition;
    let capacity = async |driver: &Driver, replicas: &str| {
        let parameters = with_parameters("", &[("replicas", replicas)]).parameters;
        let request = spec::GetCapacityRequest { parameters, volume_capabilities: Vec::new() };
        driver.client().get_capacity(request).await.unwrap().into_inner().available_capacity
    };
    eventually("a normal volume", async || condition(&driver).await.filter(|c| !c.abnormal)).await;
    let one = capacity(&driver, "1").await;
    let three = capacity(&driver, "3").await;
    assert!(three > 0 && three <= 8 << 30 && one > 2 * three, "{one} and {three} bytes");

    driver.tidewater.control(|cluster| cluster.kill(Daemon::Chunkserver(0))).unwrap();
    let abnormal =
        eventually("an abnormal volume", async || condition(&driver).await.filter(|c| c.abnormal));
    assert_ne!(abnormal.await.message, "healthy");
    eventually("no room for 3 replicas", async || {
        (capacity(&driver, "3").await == 0).then_some(())
    })
    .await;

    driver.tidewater.control(|cluster| cluster.kill(Daemon::Meta(0))).unwrap();
    let outage = driver.client().create_volume(create_request("b", MIB)).await;
    assert!(matches!(code(outage), Code::Unavailable | Code::DeadlineExceeded));
    let probe = IdentityClient::new(driver.plugin.channel()).probe(spec::ProbeRequest {}).await;
    assert_eq!(probe.unwrap().into_inner().ready, Some(true));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quota_refuses_with_its_figures_and_leaves_no_hidden_volume() {
    let driver = Driver::start("1h").await;
    let id = driver.empty("pvc-a").await;
    let snapshot = driver.snapshot(&id, "s").await.unwrap().snapshot_id;
    // Only the second prefix covers the hidden names.
    for suffix in ["a", "pvc-a"] {
        let prefix = id.strip_suffix(suffix).unwrap().to_owned();
        let quota = rpc::SetQuotaRequest { prefix, limit_bytes: Some(6 << 20), overcommit: None };
        driver.cluster.set_quota(quota).await.unwrap();
        for status in [
            driver.create(create_request("pvc-b", 4 * MIB)).await.unwrap_err(),
            driver.create(clone_of("pvc-c", 4 * MIB, &id)).await.unwrap_err(),
            driver.create(restore_of("pvc-d", 4 * MIB, &snapshot)).await.unwrap_err(),
            driver.expand(&id, 8 * MIB).await.unwrap_err(),
        ] {
            assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
            assert!(status.message().contains("4MiB of 6MiB"), "{status}");
        }
        assert_eq!(driver.stored(false).await, [id.as_str()]);
    }
    driver.delete(&id).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_default_of_replicas_applies_to_new_volumes_and_fails_no_retry() {
    let driver = Driver::start("1h").await;
    for (default, name, expected) in [(1, "pvc-a", 1), (2, "pvc-a", 1), (2, "pvc-b", 2)] {
        let default = rpc::DefaultReplicas { replicas: default };
        driver.cluster.set_default_replicas(default).await.unwrap();
        let mut request = create_request(name, 4 * MIB);
        request.parameters.remove("replicas");
        let name = driver.create(request).await.unwrap().volume_id;
        let volume = driver.cluster.get_volume(rpc::GetVolumeRequest { name }).await.unwrap();
        assert_eq!(volume.replicas, expected);
    }
}

#[tokio::test]
async fn a_secret_encrypts_a_volume_and_must_open_the_source_of_a_clone() {
    let driver = Driver::start("24h").await;
    let with = |entry: &str, text: &str, request| spec::CreateVolumeRequest {
        secrets: [(entry.to_owned(), text.to_owned())].into(),
        ..request
    };
    let key = "k".repeat(32);
    let other = "o".repeat(32);
    let request = with("key", &key, create_request("a", 4 * MIB));
    assert!(!format!("{request:?}").contains(&key));
    let id = driver.create(request).await.unwrap().volume_id;
    let clone = driver.create(with("key", &key, clone_of("b", 4 * MIB, &id))).await.unwrap();
    let master_id = driver.row(&id).await.master_id;
    assert_ne!(master_id, "");
    assert_eq!(driver.row(&clone.volume_id).await.master_id, master_id);

    let plain = driver.empty("plain").await;
    let demanding = [("encrypted", "true")];
    for refused in [
        with("key", "", create_request("c", 4 * MIB)),
        with("kye", &key, with_parameters("c", &demanding)),
        with("key", &other, clone_of("c", 4 * MIB, &id)),
        with("key", &key, clone_of("c", 4 * MIB, &plain)),
        clone_of("c", 4 * MIB, &id),
    ] {
        assert_eq!(code(driver.create(refused).await), Code::InvalidArgument);
    }
    let existing = with("key", &key, create_request("plain", 4 * MIB));
    assert_eq!(code(driver.create(existing).await), Code::AlreadyExists);
}

#[tokio::test]
async fn the_policy_of_a_class_covers_a_volume_until_it_is_deleted() {
    let driver = Driver::start("0s").await;
    let keep = Some(rpc::KeepRules { last: 1, ..Default::default() });
    let settings = Some(rpc::PolicySettings { every_ms: 3_600_000, keep, ..Default::default() });
    let request = rpc::SetPolicyRequest { name: "gold".into(), settings, ..Default::default() };
    let policy = driver.cluster.set_policy(request).await.unwrap().policy.unwrap();
    let covered = async || driver.cluster.policy_volumes(&policy).await.unwrap();

    driver.empty("plain").await;
    let id = driver.create(with_parameters("a", &[("policy", "gold")])).await.unwrap().volume_id;
    let volumes = eventually("the policy's snapshot", async || {
        Some(covered().await).filter(|volumes| volumes[0].newest.is_some())
    })
    .await;
    assert_eq!((volumes.len(), &volumes[0].name), (1, &id));

    // This snapshot keeps the deleted volume under a hidden name.
    let snapshot = driver.snapshot(&id, "s").await.unwrap();
    driver.delete(&id).await.unwrap();
    assert!(covered().await.is_empty());
    driver.delete_snapshot(&snapshot.snapshot_id).await;
    eventually("the hidden volume to go", async || {
        (driver.stored(false).await.len() == 1).then_some(())
    })
    .await;
}
