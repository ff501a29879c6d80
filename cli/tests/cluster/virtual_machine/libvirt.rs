//! Migrates a guest between two libvirt daemons, with faults.

use super::hypervisors::{HOSTS, Hypervisors};
use crate::{operations::section, transcript};

const A: &str = HOSTS[0];
const B: &str = HOSTS[1];

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn the_guide_leads_from_an_image_to_a_migrated_guest() {
    let Some(site) = Hypervisors::start(1) else { return };
    site.shell.run(
        "head -c 256K /dev/urandom >data; cp data raw; truncate -s 2G raw; qemu-img convert -O qcow2 raw debian.qcow2",
    );
    let [prepare, import, define, grow, migrate, ..] = super::GUIDE;
    for command in section(prepare) {
        site.on(A, &command);
        site.on(B, &command);
    }
    for command in [import, define].into_iter().flat_map(section) {
        if command.starts_with("tidewater vm disk ") {
            site.write_domain(&command);
        } else {
            site.on(A, &command);
        }
    }
    site.assert_runs_on(A);
    site.shell.run("grep \"found $(md5sum <data)\" images/console");
    // A paused guest sends no requests, like an idle one.
    site.on(A, "virsh suspend web");
    for command in section(grow) {
        site.on(A, &command);
    }
    site.on(A, "virsh resume web");
    site.wait("grep ' 28672 MiB' images/console");
    for command in section(migrate) {
        site.on(A, &command.replace("qemu+ssh://host2/system", &site.destination(B)));
        site.assert_runs_on(B);
    }
    site.wait("tidewater attach list web | grep vm/web/host2");
    // The XML depends on the version of libvirt, so the test of `vm disk` compares it.
    transcript::assert_current(&[import, grow, migrate], &site.shell.printed());
}

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn a_guest_migrates_back_and_forth_and_never_runs_twice() {
    let Some(mut site) = Hypervisors::with_guest(1) else { return };
    site.assert_start_is_refused(B);
    site.shell.run(&format!("grep 'server reported.*vm/web.*{A}' refusal"));
    for (from, to) in [(A, B), (B, A)] {
        assert!(!site.migrate(from, to, |site| site.on(from, "virsh domjobabort web")));
        site.assert_runs_on(from);
        site.assert_start_is_refused(to);
        assert!(site.migrate(from, to, |site| site.assert_progress()));
        site.assert_start_is_refused(from);
        site.assert_runs_on(to);
    }

    // The hook cannot distinguish this from a live migration.
    site.on(A, &format!("virsh migrate --offline --persistent web {}", site.destination(B)));
    site.assert_start_is_refused(B);
    site.assert_runs_on(A);

    // The destination fails before it opens a disk, so only the hook can withdraw the announcement.
    let refused = format!("! {A}/enter virsh migrate --live web {}", site.destination(B));
    site.kill_gateway(B, "TERM");
    site.shell.run(&refused);
    site.assert_runs_on(A);
    site.start_gateway(B);

    site.on(B, "rm /etc/libvirt/hooks/qemu.d/tidewater");
    site.shell.run(&refused);
    site.assert_runs_on(A);
}

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn a_migration_that_copies_storage_leaves_the_guest_its_disks() {
    let Some(site) = Hypervisors::with_guest(1) else { return };
    let migrate = |from: &str, to: &str| {
        let to = site.destination(to);
        let command = format!("{from}/enter virsh migrate --live --copy-storage-all web {to}");
        site.shell.code_of(&command) == Some(0)
    };
    assert!(migrate(A, B), "{}", site.shell.printed());
    site.assert_runs_on(B);

    // Without this element libvirt copies the disks, which fails if the guest overtakes the copy.
    site.on(B, "virsh destroy web");
    site.shell.run("sed -i '/<shareable/d' web.xml");
    site.on(A, "virsh define web.xml");
    site.wait("test -z \"$(tidewater attach list -o name)\"");
    site.assert_restarts_on(A);
    site.assert_runs_on(if migrate(A, B) { B } else { A });
}

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn a_migration_survives_the_death_of_either_gateway_and_of_the_meta_leader() {
    let Some(mut site) = Hypervisors::with_guest(3) else { return };
    for (from, to) in [(A, B), (B, A)] {
        assert!(site.migrate(from, to, |site| {
            site.kill_gateway(A, "KILL");
            site.start_gateway(A);
        }));
        site.assert_runs_on(to);
    }
    assert!(site.migrate(A, B, |site| {
        let leader = site.cluster.await_leader().expect("a leader");
        site.cluster.kill(leader).expect("killed");
    }));
    site.assert_runs_on(B);
    site.kill_gateway(B, "TERM");
    site.start_gateway(B);
    site.assert_start_is_refused(A);
    site.assert_runs_on(B);

    // An idle QEMU does not reconnect, so the restarted gateway holds the lock without a client.
    site.on(B, "virsh suspend web");
    site.kill_gateway(B, "KILL");
    site.start_gateway(B);
    site.assert_start_is_refused(A);
    assert!(site.migrate(B, A, |_| {}));
    site.assert_start_is_refused(B);
    site.on(A, "virsh resume web");
    site.assert_runs_on(A);

    // The lock moves while the destination's gateway is down.
    assert!(site.migrate(A, B, |site| site.kill_gateway(B, "KILL")));
    site.start_gateway(B);
    site.assert_runs_on(B);
}

#[test]
#[ignore = "downloads QEMU, libvirt and a kernel; `make test-vm` runs it"]
fn a_guest_keeps_its_data_when_either_qemu_or_its_hypervisor_dies() {
    let Some(mut site) = Hypervisors::with_guest(1) else { return };
    assert!(!site.migrate(A, B, |site| site.kill_qemu(B)));
    site.assert_runs_on(A);
    site.assert_start_is_refused(B);

    assert!(!site.migrate(A, B, |site| site.kill_qemu(A)));
    site.wait("test -z \"$(tidewater attach list -o name)\"");
    site.assert_restarts_on(B);

    // A host that was only silent finds itself fenced.
    site.on(B, "sh -c 'kill -STOP $(cat /run/gateway.pid)'");
    site.assert_restarts_on(A);
    site.on(B, "sh -c 'kill -CONT $(cat /run/gateway.pid)'");
    site.wait(&format!("{B}/enter virsh domstate web --reason | grep 'paused (I/O error)'"));
    site.on(B, "virsh destroy web");
    site.assert_runs_on(A);

    drop(site.hosts.remove(0));
    site.assert_restarts_on(B);
}
