//! Pods as programs, a node's certificate, and the cost of an idle node.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};
use tidewater_client::rpc;
use tidewater_launcher::{ClusterSpec, DeviceSpec, SERVER_TLS_VARIABLE};
use tidewater_proto::tls::DIR_VARIABLE;

use super::{
    failures::{Writer, verify},
    host::{
        Host, MIB, PLUGIN, Volume, attachments, can_mount, cluster, cluster_like, eventually, kill,
        tool, write_synced,
    },
};
use crate::support::tidewater_binary;

/// Names the directory of the certificates, in the process that has TLS.
const CERTIFICATES: &str = "TIDEWATER_TEST_CERTIFICATES";
const PROGRAM: &str = "k8s/shop/cronjob/report";

fn tidewater(directory: &Path, arguments: &str) -> std::process::Output {
    Command::new(tidewater_binary())
        .current_dir(directory)
        .args(arguments.split(' '))
        .output()
        .unwrap()
}

/// A process has one TLS identity, so the calling test runs again in a process of its own. There this returns the
/// directory of the certificates.
fn certificates() -> Option<PathBuf> {
    if let Some(directory) = env::var_os(CERTIFICATES) {
        return Some(directory.into());
    } else if !can_mount() {
        return None;
    }
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path();
    for command in [
        "cert init --ca ca",
        "cert issue admin --ca ca --out admin --role admin",
        "cert issue server --ca ca --out server --role server",
        "cert issue node --ca ca --out node --role program --volume csi/* --program k8s/*",
        "cert issue plain --ca ca --out plain --role program --volume csi/*",
    ] {
        assert!(tidewater(root, command).status.success(), "{command}");
    }
    let test = thread::current().name().unwrap().to_owned();
    let mut again = Command::new(env::current_exe().unwrap());
    again.args(["--exact", &test, "--include-ignored", "--nocapture"]).env(CERTIFICATES, root);
    again.env(DIR_VARIABLE, root.join("admin")).env(SERVER_TLS_VARIABLE, root.join("server"));
    let log = fs::File::create(root.join("log")).unwrap();
    let status = again.stdout(log).status().unwrap();
    let printed = fs::read_to_string(root.join("log")).unwrap();
    assert!(
        status.success() && printed.contains(" 1 passed;"),
        "{test} on TLS: {status}\n{printed}"
    );
    None
}

/// Serves these objects by their paths, and returns a kubeconfig file for them.
fn serve_api(directory: &Path, objects: Vec<(&'static str, Value)>) -> PathBuf {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = json!({
        "current-context": "c",
        "contexts": [{"name": "c", "context": {"cluster": "c"}}],
        "clusters": [{"name": "c", "cluster": {"server": format!("http://{}", listener.local_addr().unwrap())}}],
    });
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let path = head.first().and_then(|line| line.split([' ', '?']).nth(1));
            let found = objects.iter().find(|(known, _)| Some(*known) == path);
            let missing =
                json!({"status": "Failure", "reason": "NotFound", "message": "", "code": 404});
            let (code, body) =
                found.map_or((404, missing.to_string()), |(_, body)| (200, body.to_string()));
            drop(write!(
                stream,
                "HTTP/1.1 {code} -\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            ));
        }
    });
    fs::write(directory.join("kubeconfig"), config.to_string()).unwrap();
    directory.join("kubeconfig")
}

/// A pod of the cron job `report` that has the claim of `csi/pvc-1`, on node `a`.
fn objects() -> Vec<(&'static str, Value)> {
    let owner = |kind, name| json!([{"apiVersion": "batch/v1", "kind": kind, "name": name, "uid": "0", "controller": true}]);
    let pod = |name: &str, claim: &str| {
        json!({
            "metadata": {"name": name, "namespace": "shop", "uid": name, "ownerReferences": owner("Job", "report-7")},
            "spec": {"containers": [], "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}]},
        })
    };
    let source = json!({"driver": "csi.tidewater.dev", "volumeHandle": "csi/pvc-1"});
    let volume = json!({"metadata": {}, "spec": {"csi": source, "claimRef": {"namespace": "shop", "name": "data"}}});
    vec![
        ("/api/v1/persistentvolumes/pvc-1", volume),
        (
            "/api/v1/namespaces/shop/pods",
            json!({"metadata": {}, "items": [pod("other", "logs"), pod("p", "data")]}),
        ),
        ("/api/v1/namespaces/shop/pods/p", pod("p", "data")),
        (
            "/apis/batch/v1/namespaces/shop/jobs/report-7",
            json!({"metadata": {"ownerReferences": owner("CronJob", "report")}}),
        ),
        (
            "/api/v1/nodes/a",
            json!({"metadata": {"labels": {"topology.kubernetes.io/zone": "east"}}}),
        ),
    ]
}

/// A process in a network namespace of its own. It exits when this value is dropped.
fn sandbox() -> Child {
    tool("unshare").args(["--net", "cat"]).stdin(Stdio::piped()).spawn().unwrap()
}

/// Makes the volume that of a pod whose cgroup holds `process` and 5 MB, and returns the cgroup's directory.
fn add_pod(host: &Host<'_>, volume: &mut Volume, name: &str, process: &Child) -> PathBuf {
    for (key, value) in [("namespace", "shop"), ("name", name), ("uid", name)] {
        volume.context.insert(format!("csi.storage.k8s.io/pod.{key}"), value.to_owned());
    }
    let cgroup = host.directory.join(format!("cgroup/kubepods/pod{name}"));
    fs::create_dir_all(&cgroup).unwrap();
    fs::write(host.directory.join("cgroup/cgroup.controllers"), "").unwrap();
    fs::write(cgroup.join("cgroup.procs"), process.id().to_string()).unwrap();
    fs::write(cgroup.join("memory.stat"), "anon 5000000\n").unwrap();
    fs::write(cgroup.join("cpu.stat"), "usage_usec 0\n").unwrap();
    cgroup
}

fn use_certificate(host: &mut Host<'_>, certificates: &Path) {
    host.variables.push((DIR_VARIABLE, certificates.join("node")));
    host.arguments.push(format!("--cgroup-root={}", host.directory.join("cgroup").display()));
}

#[test]
fn node_certificate_runs_pods_as_programs_and_cannot_administer_the_cluster() {
    let Some(certificates) = certificates() else { return };
    let cluster = cluster().unwrap();
    let mut host = Host::new(&cluster, "a");
    use_certificate(&mut host, &certificates);
    host.variables.push(("KUBECONFIG", serve_api(&host.directory, objects())));
    host.arguments.push("--kubernetes".to_owned());
    host.start_both();
    let mut volume = Volume::create(&cluster, "pvc-1", 32 * MIB, Some("ext4"));
    let mut process = sandbox();
    let cgroup = add_pod(&host, &mut volume, "p", &process);
    let file = host.mount(&volume, "p").join("file");

    // A stand-in and the next plugin continue with the same certificate and names.
    let writer = Writer::start(&file);
    kill(&mut host.plugin);
    writer.await_progress();
    host.start_plugin();
    host.await_holder("server", host.plugin.as_ref());
    let attachment = attachments(&cluster, &volume).remove(0);
    assert_eq!([&*attachment.program, &*attachment.instance], [PROGRAM, "p"]);
    let location = attachment.topology.unwrap();
    assert_eq!([&*location.host, &*location.zone], ["a", "east"]);
    let control = cluster.control();
    let mut used = 0;
    eventually("the program's load and profile", || {
        used += 10_000;
        // A sample must never find the file empty.
        fs::write(cgroup.join("next"), format!("usage_usec {used}\n")).unwrap();
        fs::rename(cgroup.join("next"), cgroup.join("cpu.stat")).unwrap();
        let load = cluster.block_on(control.get_load(rpc::LoadRequest::default())).unwrap();
        let row = load.programs.into_iter().find(|row| row.name == PROGRAM && row.writes > 0.0)?;
        row.resources.filter(|found| found.cpu_cores > 0.0 && found.memory_bytes > 4e6)
    });
    verify(&file, writer.finish());

    let endpoint = &cluster.endpoints()[0];
    let as_node = |command: &str| {
        tidewater(&certificates, &format!("--tls-dir node --endpoint {endpoint} {command}"))
    };
    cluster.create_volume("private", 32 * MIB, 1, rpc::Durability::default()).unwrap();
    let request = rpc::RegisterProgramRequest { name: "db".to_owned(), instances: Vec::new() };
    cluster.block_on(control.register_program(request)).unwrap();
    for command in [
        "volume create csi/new --size 32M",
        "volume delete csi/pvc-1 --yes",
        "volume list",
        "volume show private",
        "node list",
        "program register other",
        "program remove db --yes",
        &format!("program remove {PROGRAM} --yes"),
    ] {
        let message = String::from_utf8(as_node(command).stderr).unwrap();
        assert!(message.contains("program:node may not"), "{command}: {message}");
    }
    assert!(host.stage(&Volume { id: "private".to_owned(), ..volume.clone() }).is_err());
    let mut plain = tool(PLUGIN);
    let refused = plain
        .args(["node", "--node-name=a"])
        .env(DIR_VARIABLE, certificates.join("plain"))
        .output();
    assert!(String::from_utf8(refused.unwrap().stderr).unwrap().contains("--program 'k8s/*'"));

    host.unmount(&volume, "p");
    eventually("the program to be removed", || {
        let programs = cluster.block_on(control.list_programs(rpc::Empty {})).unwrap().programs;
        programs.iter().all(|program| program.name != PROGRAM).then_some(())
    });
    process.wait().unwrap();
}

#[test]
fn full_cluster_is_reported_for_the_pod_whose_write_failed() {
    let devices = vec![DeviceSpec { capacity_bytes: 64 * MIB, ..DeviceSpec::default() }];
    let Some(cluster) = cluster_like(ClusterSpec { devices, ..ClusterSpec::for_tests() }) else {
        return;
    };
    let mut host = Host::new(&cluster, "a");
    host.variables.push(("KUBECONFIG", serve_api(&host.directory, objects())));
    host.arguments.push("--kubernetes".to_owned());
    host.start_both();
    let mut volume = Volume::create(&cluster, "pvc-1", 256 * MIB, Some("ext4"));
    let mut process = sandbox();
    add_pod(&host, &mut volume, "p", &process);
    let file = host.mount(&volume, "p").join("file");
    assert!(write_synced(&file, &vec![7; 80 * MIB as usize]).is_err());
    eventually("the report", || host.log("plugin").find("the cluster has no space"));
    process.wait().unwrap();
}

/// The proportional set size of a process in MiB, and the CPU time of the process and its helpers.
fn footprint(process: Option<&Child>) -> (f64, Duration) {
    let read =
        |name| fs::read_to_string(format!("/proc/{}/{name}", process.unwrap().id())).unwrap();
    let number =
        |text: &str, index| text.split_whitespace().nth(index).unwrap().parse::<u64>().unwrap();
    let memory = read("smaps_rollup");
    let stat = read("stat");
    let kib = number(memory.split_once("Pss:").unwrap().1, 0);
    let fields = stat.rsplit_once(')').unwrap().1;
    (
        kib as f64 / 1024.0,
        Duration::from_millis(10 * (11..15).map(|index| number(fields, index)).sum::<u64>()),
    )
}

/// `TIDEWATER_CSI_BINARY` selects another build of the plugin, such as a release build.
#[test]
#[ignore = "a measurement that takes three minutes"]
fn idle_footprint_with_50_volumes() {
    /// The kubelet asks for the statistics of each volume once a minute.
    const STATISTICS_GAP: Duration = Duration::from_millis(60_000 / 50);
    let Some(certificates) = certificates() else { return };
    let cluster = cluster().unwrap();
    let mut host = Host::new(&cluster, "a");
    if let Ok(binary) = env::var("TIDEWATER_CSI_BINARY") {
        host.binary = binary;
    }
    use_certificate(&mut host, &certificates);
    let pod = |index| {
        let name = format!("p{index}");
        let path: &str = format!("/api/v1/namespaces/shop/pods/{name}").leak();
        (path, json!({"metadata": {"name": name, "namespace": "shop", "uid": name}}))
    };
    let objects = (0..50).map(pod).chain(objects()).collect();
    host.variables.push(("KUBECONFIG", serve_api(&host.directory, objects)));
    host.arguments.push("--kubernetes".to_owned());
    host.start_both();
    let mut process = sandbox();
    let mount = |index| {
        let name = format!("v{index}");
        let mut volume = Volume::create(&cluster, &name, 16 * MIB, Some("ext4"));
        add_pod(&host, &mut volume, &format!("p{index}"), &process);
        write_synced(&host.mount(&volume, &name).join("file"), &vec![1; MIB as usize]).unwrap();
        (volume, name)
    };
    let volumes: Vec<_> = (0..50).map(mount).collect();
    let sample = || [&host.plugin, &host.keeper].map(|process| footprint(process.as_ref()));
    // In the first minute, the file systems write back their journals and are trimmed.
    for minute in 1..=2 {
        let before = sample();
        let began = Instant::now();
        for (volume, name) in &volumes {
            thread::sleep(STATISTICS_GAP);
            assert_eq!(host.problem(volume, &host.target(name)), None);
        }
        let after = sample();
        for (name, ((_, earlier), (mib, cpu))) in
            ["plugin", "keeper"].into_iter().zip(before.into_iter().zip(after))
        {
            let share = 100.0 * cpu.saturating_sub(earlier).div_duration_f64(began.elapsed());
            eprintln!("{name}, minute {minute}: {mib:.0} MiB, {share:.2} % of a core");
        }
        assert!(after[0].0 + after[1].0 <= 200.0);
    }
    // A volume that has been idle for so long no longer watches its size.
    let (volume, name) = &volumes[0];
    volume.resize(&cluster, 64 * MIB);
    let grown = host.expand(volume, &host.target(name), 64 * MIB);
    assert!(
        grown.as_ref().err().is_none_or(|why| why.message().contains("CAP_SYS_RESOURCE")),
        "{grown:?}"
    );
    process.wait().unwrap();
}
