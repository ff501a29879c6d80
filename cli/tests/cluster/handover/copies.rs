//! Sends a destination the requests of a migration that copies the volume onto itself, and those of a guest that has moved.

use std::{
    fs,
    os::unix::fs::FileExt as _,
    sync::atomic::{AtomicBool, Ordering},
    thread,
};

use tidewater_cli::{harness::wait_until, nbd_client::NbdClient};
use tidewater_client::{BlockDeviceExt as _, Open};
use tidewater_proto::rpc::HandoverStage as Stage;

use super::{A, B, Guest, MOVING, SEGMENT_BYTES, SEGMENTS, Site};
use crate::{
    mounting::{Host, is_possible},
    shell::LIMIT,
    tool::{command, have},
};

impl Guest {
    #[track_caller]
    fn succeeds(&mut self, line: &str) {
        let answer = self.ask(line);
        assert!(
            answer.contains(" bytes at offset") && !answer.contains("fail"),
            "{line}: {answer}"
        );
    }

    #[track_caller]
    fn fails(&mut self, line: &str) {
        let answer = self.ask(line);
        assert!(answer.contains("Input/output error"), "{line}: {answer}");
    }
}

#[test]
fn a_copy_cannot_erase_the_volume_of_an_idle_guest() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let mut source = site.boot(A).expect("the volume is free");
    source.succeeds("write -P 1 2M 6M");
    for zero in ["write -z -u", "write -z"] {
        let mut copy = site.migrate_to(B);
        copy.succeeds(&format!("{zero} 0 2M"));
        copy.fails(&format!("{zero} 2M 6M"));
        site.await_holders(&MOVING);
        drop(copy);
        site.await_holders(&[(A, Stage::None)]);
        source.succeeds("read -P 1 2M 6M");
    }
    site.shell.run("grep -q 'migrate without copying this disk' log");
}

#[test]
fn a_copy_cannot_undo_the_last_write_of_an_idle_guest() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let mut source = site.boot(A).expect("the volume is free");
    source.succeeds("write -P 1 0 8M");
    let mut copy = site.migrate_to(B);
    copy.succeeds("write -P 1 0 7M");
    source.run("write -P 2 7M 4k");
    copy.fails("write -P 1 7M 1M");
    source.run("read -P 2 7M 4k");
    source.run("write -P 3 7M 4k");

    // The guest's first write after such a copy succeeds, because the source exits.
    drop(source);
    copy.run("write -P 4 0 4k");
    copy.run("read -P 3 7M 4k");
    site.shell.run("tidewater snapshot list v | grep before-handover-");
}

#[test]
fn a_busy_guest_keeps_its_volume_until_it_disconnects() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let mut source = NbdClient::connect(site.addresses[A], "v", LIMIT).expect("the volume is free");
    let mut copy = site.migrate_to(B);
    let is_over = AtomicBool::new(false);
    let answer = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                source.write(0, &[1; 4096], false).expect("the guest keeps its disk");
            }
        });
        let answer = copy.ask("write -P 9 0 4k");
        is_over.store(true, Ordering::Relaxed);
        answer
    });
    assert!(answer.contains("Input/output error"), "{answer}");
    site.shell.run("tidewater event list | grep declined");

    // The guest is now idle, which must not give the copy's next request a chance.
    copy.fails("write -P 9 0 4k");
    copy.run("read -P 1 0 4k");
    source.write(0, &[2; 4096], true).expect("the guest keeps its disk");
    source.disconnect().expect("sent");
    site.await_holders(&[(B, Stage::None)]);
    copy.run("read -P 2 0 4k");
    copy.run("write -P 3 0 4k");
}

/// The source stays connected, as in a post-copy migration.
#[test]
fn a_guest_that_has_moved_may_first_trim_or_zero() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let connect = |host: usize| NbdClient::connect(site.addresses[host], "v", LIMIT);
    let mut source = connect(A).expect("the volume is free");
    source.write(0, &[1; 4096], false).expect("written");
    site.shell.run("tidewater attach announce v --to b");
    let mut trimming = connect(B).expect("admitted");
    trimming.trim(0, (SEGMENTS * SEGMENT_BYTES) as u32).expect("trimmed");
    site.await_holders(&[(B, Stage::None)]);
    trimming.write(SEGMENT_BYTES, &[2; 4096], false).expect("written");
    drop(source);

    let mut zeroing = site.migrate_to(A);
    zeroing.succeeds("write -z -u 1M 4M");
    site.await_holders(&[(A, Stage::None)]);
    zeroing.succeeds("read -P 0 0 8M");
}

#[test]
fn an_image_tool_does_not_use_up_an_announcement() {
    let Some(site) = Site::start(1).filter(|_| have(&["qemu-img"])) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let _source = site.boot(A).expect("the volume is free");
    site.shell.run("tidewater attach announce v --to b");
    let query = format!("qemu-img info nbd://{}/v 2>&1", site.addresses[B]);
    site.shell.run(&format!("({query} || true) | grep 'not a migrating guest'"));
    site.boot(B).expect("the announcement is still good").run("write -P 1 0 4k");
}

#[test]
fn a_probe_that_the_gateway_cannot_identify_does_not_use_up_an_announcement() {
    let Some(site) = Site::start(1) else { return };
    let _gateways = [A, B].map(|host| site.gateway(host, "--export-all"));
    let _source = site.boot(A).expect("the volume is free");
    site.shell.run("tidewater attach announce v --to b");
    site.shell.run(&format!("qemu-io -f raw -c 'read 0 4k' nbd://{}/v", site.addresses[B]));
    // The gateway would have cancelled the handover by now.
    site.shell.run("sleep 1");
    let guest = wait_until("the guest", LIMIT, || site.boot(B).ok_or_else(|| "refused".to_owned()));
    guest.unwrap().run("write -P 1 0 4k");
    site.await_holders(&[(B, Stage::None)]);
}

#[test]
fn only_a_guest_may_follow_a_guest() {
    let Some(site) = Site::start(1) else { return };
    let _gateways =
        [site.gateway(A, "--export-all --program vm/web"), site.gateway(B, "--export-all")];
    let mut source = site.boot(A).expect("the volume is free");
    site.shell.run("tidewater attach announce v --to b");
    site.assert_refused(B);
    site.shell.await_code("grep -q 'not a migrating guest' log", 0);
    source.run("write -P 1 0 4k");
    site.await_holders(&super::MOVING);
}

#[test]
fn a_copy_cannot_erase_a_raw_device() {
    if !is_possible(&["blkdiscard"]) {
        return;
    }
    let host = Host::start();
    host.create("v", 4);
    let cluster = &host.cluster;
    let source = cluster.block_on(cluster.control().volume("v").open(Open::exclusive())).unwrap();
    cluster.block_on(source.write_at(0, vec![1; 4 << 20])).expect("written");
    host.ok("attach announce v");
    host.ok("volume device attach v --accept-handover --link ./disk");
    let zeroed = command("blkdiscard", &["--force", "--zeroout", &host.path("disk")]).status();
    assert!(!zeroed.expect("runs").success());
    let kept = cluster.block_on(source.read_at(0, 4 << 20)).expect("the source keeps the volume");
    assert!(kept.iter().all(|&byte| byte == 1));

    let device = fs::File::options().write(true).open(host.path("disk")).expect("opened");
    device.write_all_at(&[2; 4096], 0).and_then(|()| device.sync_data()).expect("the lock moves");
    cluster.block_on(source.write_at(0, vec![3; 4096])).expect_err("INV-HANDOVER");
    drop(device);
    let detached = host.run("volume device detach ./disk").expect_code(1);
    assert!(detached.stderr.contains("migrate without copying this disk"), "{}", detached.stderr);
}
