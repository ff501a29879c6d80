//! `cert list` and `cert revoke` name the hosts and processes that use a certificate.

use serde_json::{Value, json};

use super::site::Site;

const AS_ALICE: &str = "tidewater --tls-dir alice";

fn certificates(list: &Value, name: &str) -> Vec<Value> {
    let items = list["items"].as_array().into_iter().flatten();
    items.filter(|item| item["name"] == name).cloned().collect()
}

fn assert_asks(site: &Site, selection: &str, holder: &str) {
    let refused = site.run_as("alice", &format!("cert revoke {selection}")).expect_code(1);
    for expected in ["not confirmed", holder, "--yes"] {
        assert!(refused.stderr.contains(expected), "{selection}: {}", refused.stderr);
    }
}

#[test]
fn revoking_a_certificate_in_use_needs_confirmation() {
    let mut site = Site::new(1, 1);
    site.issue("pg", "--role program --volume pg --host 127.0.0.1");
    site.start_all("require");
    site.shell.run(&format!("{AS_ALICE} volume create pg --size 1MiB --replicas 1"));
    site.gateway("--tls-dir pg --export pg --program pg");
    site.until("alice", "attach list", |ran| ran.stdout.contains("exclusive"));
    let process = format!("gateway program:pg, pid {}", site.pid("gateway"));
    let ca = format!("--ca {}", site.path("ca").display());
    assert_asks(&site, &format!("pg {ca}"), &process);
    assert_asks(&site, &format!("alice {ca}"), "your own access");
    assert_asks(&site, &format!("c1 {ca}"), "any meta node or chunkserver");

    site.shell.run(&format!(
        "{AS_ALICE} cert delegate --ca ca; {AS_ALICE} cert issue pg --role program --out idle"
    ));
    let list = site.until("alice", "cert list -o json", |ran| {
        ran.code == 0
            && certificates(&ran.json(), "pg").len() == 2
            && certificates(&ran.json(), "c1").iter().any(|own| own["hosts"] == json!(["c1"]))
    });
    let (used, idle): (Vec<_>, Vec<_>) =
        certificates(&list.json(), "pg").into_iter().partition(|own| own["hosts"].is_array());
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    assert_eq!(used[0]["hosts"], json!([host]));
    let by_serial = |own: &Value| format!("--serial {}", own["serial"].as_str().expect("text"));
    assert_asks(&site, "pg", "the holder of volume \"pg\"");
    assert_asks(&site, &by_serial(&used[0]), &format!("on host {host}: {process}"));
    assert_asks(&site, &format!("--cert {}", site.path("pg/client-cert.pem").display()), &process);
    assert_asks(&site, "c1", "on host c1: server s1");
    site.run_as("alice", &format!("cert revoke {}", by_serial(&idle[0]))).expect_code(0);
    site.run_as("pg", "volume show pg").expect_code(0);

    site.run_as("alice", "cert revoke pg --yes").expect_code(0);
    site.until("pg", "volume show pg --timeout 1s", |ran| ran.code != 0);
    site.kill("m1");
    site.run_as("alice", &format!("cert revoke c1 {ca} --no-publish")).expect_code(0);
}
