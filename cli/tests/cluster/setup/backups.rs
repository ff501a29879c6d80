//! The backup service that a policy sets up.

use std::collections::BTreeSet;

use super::{CONFLICT, Hosts, USAGE};
use crate::operations::section;

pub(crate) const GUIDE: &str = "Starting backups";

#[test]
fn first_policy_with_a_repository_sets_up_a_service_that_backs_up() {
    let mut hosts = Hosts::new();
    hosts.install_package("node1");
    let _host = hosts.add("node1", "tidewater setup --disk /srv/nvme0");
    let create = section(GUIDE)[0].replace("/mnt/backups", "$PWD/backups") + " --timeout 1m";
    let settings = || -> BTreeSet<_> {
        hosts.read("node1/etc/backup-schedule.env").lines().map(str::to_owned).collect()
    };
    let untouched = settings();
    hosts.shell.run(
        "head -c 1M /dev/urandom >image; tidewater volume import image prod/db --replicas 1 --timeout 1m
         for name in key wrong; do head -c 32 /dev/urandom | base64 >$name; done
         tidewater policy create remote --volume x --repo s3://bucket --no-service --timeout 1m",
    );
    hosts.assert_refused(&format!("{create} --key-file missing"), USAGE, "nothing was changed");
    hosts.assert_refused(
        &create.replace("$PWD/backups", "$PWD/node1"),
        USAGE,
        "belong to no repository",
    );
    hosts.shell.run("test $(tidewater policy list -o name --timeout 1m) = remote");
    assert_eq!(settings(), untouched);

    // The key comes through a pipe, so the service must have a copy.
    hosts.shell.run(&format!("{create} --key-file <(cat key) 2>notes"));
    hosts.shell.run("grep -F '(set -a' notes | tr -d '()' >service");
    let _service = hosts.shell.start("bash service");
    hosts.shell.await_code("tidewater backup verify prod/db --repo backups --key-file key", 0);
    hosts.shell.run("test $(stat -c %a node1/etc/backup-*.key) = 600");
    let installed = settings();

    // The same service backs up later policies, whatever their volumes are called.
    hosts.shell.run(
        "tidewater volume import image other --replicas 1 --timeout 1m
         tidewater policy create later --volume other --repo $PWD/backups --timeout 1m",
    );
    hosts.shell.await_code("tidewater backup verify other --repo backups --key-file key", 0);

    // Neither a repetition, a wrong key nor a second repository disturbs it.
    hosts.shell.run(&create);
    hosts.assert_refused(&format!("{create} --key-file wrong"), USAGE, "wrong key");
    hosts.assert_refused(&format!("{create} --every 5m"), CONFLICT, "already exists");
    hosts.shell.run("tidewater policy create second --volume y --repo $PWD/second --timeout 1m 2>&1 | grep 'service serves'");
    assert_eq!(settings(), installed);
}
