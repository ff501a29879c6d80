//! `setup --expose-metrics`, with a real Prometheus.

use std::{fs, process};

use super::Hosts;
use crate::{markdown::page, tool::have};

#[test]
fn prometheus_discovers_every_process_from_one_address_and_keeps_a_dead_one() {
    if !have(&["prometheus", "promtool"]) {
        return;
    }
    // The metrics have fixed ports, so each host needs a loopback address that no other test uses.
    let [.., high, low] = process::id().to_be_bytes();
    let ip = |host: u8| format!("127.{}.{high}.{}", 90 + host, low.clamp(1, 254));
    let mut hosts = Hosts::new();
    let mut add = |number: u8, text: &str| {
        let host = format!("node{number}");
        let mut command = hosts.command(&host, &format!("{text} --address {}", ip(number)));
        for option in ["--meta-listen", "--shard-listen"] {
            command = command
                .replace(&format!("{option} 127.0.0.1"), &format!("{option} {}", ip(number)));
        }
        let running = hosts.start(&host, &command);
        hosts.await_ready(&host);
        running
    };
    let _first = add(1, "tidewater setup --expose-metrics");
    let _second = add(2, "tidewater join");
    let port = hosts.shell.port();
    let gateway = format!(
        "env TIDEWATER_CONFIG_DIR=node2/etc tidewater gateway run --config node2/etc/gateway.toml \
         --listen 127.0.0.1:{port}"
    );
    let gateway = hosts.shell.start(&gateway);

    // The guide's configuration, but for a follower.
    let guide = page("docs/guides/monitoring.md");
    let config = guide.split("```yaml\n").nth(1).and_then(|rest| rest.split("```").next());
    let config = config.expect("a YAML block").replace("10.0.0.1", &ip(2));
    let config = config.replace("      - url", "      - refresh_interval: 1s\n        url");
    let config = format!("global: {{ scrape_interval: 1s }}\n{config}");
    assert!(!config.contains("10.0.0."), "{config}");
    fs::write(hosts.directory.path().join("prometheus.yml"), config).expect("written");
    let address = format!("127.0.0.1:{}", hosts.shell.port());
    let _prometheus = hosts.shell.start(&format!("prometheus --config.file prometheus.yml --storage.tsdb.path prometheus --web.listen-address {address}"));
    let await_count = |query: &str, count: u32| {
        let query = format!("promtool query instant http://{address} 'count({query})'");
        hosts.shell.await_code(&format!("{query} | grep '=> {count} @'"), 0);
    };
    await_count("up == 1", 5);
    await_count(r#"tidewater_build_info{host="node2"}"#, 3);
    await_count("tidewater_raft_follows_leader == 1", 1);

    drop(gateway);
    await_count(&format!(r#"up{{instance="{}:7492"}} == 0"#, ip(2)), 1);
}
