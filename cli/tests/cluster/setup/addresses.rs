//! How a joined machine finds its cluster, also after a change of address.

use super::{Hosts, USAGE};

#[test]
fn a_client_needs_no_flags_and_a_host_moves_to_another_address() {
    let mut hosts = Hosts::new();
    hosts.install_package("node1");
    let first = hosts.add("node1", "tidewater setup");
    hosts.shell.run(
        "tidewater volume create v --size 1MiB --replicas 1 --timeout 1m
         for role in viewer admin; do
             tidewater join-token create $role-1 --role $role --timeout 1m | grep ^twjoin > token
             tidewater join --config-dir client --timeout 1m < token
             TIDEWATER_CONFIG_DIR=client tidewater volume show v --timeout 1m
         done
         TIDEWATER_CONFIG_DIR=client tidewater volume resize v 2MiB --timeout 1m",
    );

    hosts.kill("node1", first);
    let moving = "tidewater join --timeout 1m < /dev/null --address";
    hosts.assert_refused(&format!("{moving} 0.0.0.0"), USAGE, "wildcard");
    let _moved = hosts.start("node1", &format!("{moving} 127.0.0.2"));
    hosts.await_ready("node1");
    hosts.shell.run(
        "tidewater cluster members --timeout 1m | grep -F 127.0.0.2:
         tidewater node list --timeout 1m | grep -F 127.0.0.2: | grep ' up '
         tidewater volume show v --timeout 1m
         test -z \"$(grep -E '^(meta|listen|shard-listen|TIDEWATER_ENDPOINT)\\b.*127.0.0.1' node1/etc/*.{toml,env})\"",
    );
}
