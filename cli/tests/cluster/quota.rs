//! Space quotas.

use futures::future::join_all;
use tidewater_cli::harness::{Cluster, Daemon};
use tidewater_client::{MetaCode, SnapshotError, Volume, rpc};

use crate::{
    golden::pin,
    migration::run,
    observe::metric,
    on_tls::reran_on_tls,
    operations::section,
    shell::Shell,
    telemetry::{ok, small, start},
    tool::have,
};

pub(crate) const GUIDE: &str = "Space quotas";

fn volume(name: String) -> rpc::CreateVolumeRequest {
    rpc::CreateVolumeRequest { name, size_bytes: 16 << 20, replicas: 1, ..Default::default() }
}

fn assert_refused(cluster: &Cluster, command: &str, figures: &str) {
    let error = run(cluster, command).expect_code(1).stderr;
    assert!(error.contains(figures) && error.contains("quota set"), "{command}: {error}");
}

#[test]
fn no_way_of_provisioning_passes_a_quota() {
    let mut cluster = start(small());
    let repository = format!("--repo {}", cluster.directory().join("repository").display());
    ok(&cluster, &format!("backup create v {repository}"));
    ok(&cluster, "snapshot create v@s");
    ok(&cluster, "volume create a/old --size 16MiB --replicas 1");
    ok(&cluster, "volume delete a/old --yes");
    pin("quota", "quota set", &ok(&cluster, "quota set a/ --size 40MiB"));

    let creations = (0..16).map(|n| cluster.control().create_volume(volume(format!("a/{n}"))));
    let created: Vec<_> = cluster.block_on(join_all(creations)).into_iter().flatten().collect();
    assert_eq!(created.len(), 2);
    ok(&cluster, &format!("volume rename {} a/kept", created[0].name));
    cluster.kill(Daemon::Meta(0)).unwrap();
    cluster.restart(Daemon::Meta(0)).unwrap();
    for command in [
        "volume create a/new --size 16MiB --replicas 1 --iops-limit 5",
        "volume resize a/kept 32MiB",
        "volume rename v a/new",
        "snapshot clone v@s a/new",
        "volume trash restore 2",
        &format!("backup restore v a/new {repository}"),
    ] {
        let figures = "32MiB of 40MiB is provisioned, and the request needs 16MiB more";
        assert_refused(&cluster, command, figures);
    }
    pin("quota", "quota list", &ok(&cluster, "quota list"));
    for (name, mebibytes) in [("provisioned", 32), ("limit", 40)] {
        let series = format!("tidewater_quota_{name}_bytes{{scope=\"prefix\",prefix=\"a/\"}}");
        assert_eq!(metric(&cluster, Daemon::Meta(0), &series) as u64, mebibytes << 20);
    }
    ok(&cluster, "volume resize a/kept 24MiB");
    pin("quota", "quota clear", &ok(&cluster, "quota clear a/"));
    run(&cluster, "quota clear a/").expect_code(3);
    ok(&cluster, "volume trash restore 2");

    let capacity = cluster.servers().unwrap()[0].devices[0].capacity_bytes;
    assert_eq!(
        ok(&cluster, "quota set --cluster --overcommit 1.5")["limitBytes"],
        capacity * 3 / 2
    );
    let create = format!("volume create large --size {capacity} --replicas");
    assert_refused(&cluster, &format!("{create} 2"), "1.5 times its capacity");
    ok(&cluster, &format!("{create} 1"));
    for bad in ["a/", "a/* --size 1G", "a/ --overcommit 1", "--cluster --overcommit NaN"] {
        run(&cluster, &format!("quota set {bad}")).expect_code(2);
    }
}

#[test]
fn an_import_holds_the_quota_of_its_final_name() {
    let cluster = start(small());
    // The temporary name has only the start of this prefix.
    let prefix = "p".repeat(100);
    let control = cluster.control();
    ok(&cluster, &format!("quota set {prefix} --size 16MiB"));
    let fill = async |_: &Volume, _: &dyn Fn(u64)| {
        let refusal = control.create_volume(volume(format!("{prefix}/other"))).await.unwrap_err();
        assert_eq!(refusal.code, MetaCode::NoRoom);
        ok(&cluster, &format!("quota set {prefix} --size 1MiB"));
        Ok::<_, SnapshotError>(())
    };
    let imported = cluster.block_on(control.import_volume(volume(prefix.clone()), 0, fill));
    assert_eq!(imported.unwrap().name, prefix);
}

#[test]
fn the_commands_of_the_quota_guide_run() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let cluster = start(small());
    ok(&cluster, "volume create prod/db-01 --size 1GiB --replicas 1");
    let mut shell = Shell::new(cluster.directory());
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    for text in section(GUIDE) {
        shell.run(&text);
    }
    crate::transcript::assert_current(&[GUIDE], &shell.printed());
}
