//! Encrypted volumes as mounts, as raw devices and under an agent.

use std::{fs, io::Write as _};

use super::{KEYS, MARKER, USAGE, assert_absent, text};
use crate::mounting::{Host, can_hand_over, is_possible};

#[test]
fn a_mount_outlives_its_processes_and_its_key_and_is_never_formatted_without_a_key() {
    if !is_possible(&[]) {
        return;
    }
    let host = Host::start();
    let shell = host.shell();
    shell.run(&format!("echo {} >a.key; echo {} >b.key", KEYS[0], KEYS[1]));
    host.ok("volume create v --size 32MiB --key-file ./a.key");
    for key in ["", " --key-file ./b.key"] {
        host.run(&format!("volume mount v ./m --format{key}")).expect_code(USAGE);
    }
    assert_eq!(host.ok("volume du v").json()["dataBytes"], 0);
    host.ok("volume mount v ./m --format --key-file ./a.key");
    if !can_hand_over() {
        return;
    }
    shell.run(
        "tidewater volume key add v --key-file a.key --new-key-file b.key; rm a.key
         tidewater volume key remove v $(tidewater volume key list v -o name | sed -n 1p) --key-file b.key --yes",
    );
    let mut file = fs::File::create(host.path("m/file")).expect("created");
    for role in ["serverPid", "keeperPid", "serverPid"] {
        host.kill(&host.serving(), role);
        file.write_all(&text(1, 4096)).and_then(|()| file.sync_all()).expect("written");
    }
    drop(file);
    host.ok("volume unmount ./m");
    host.assert_released();

    shell.run("cat b.key | tidewater volume device attach v --key-file /dev/stdin -o name >device");
    shell.run("od -An -tx1 -j1080 -N2 $(<device) | grep '53 ef'");
    host.ok("volume device detach v");

    fs::write(host.path("app.toml"), "name = \"app\"\nvolumes = [\"v\"]\n").expect("written");
    host.ok("program apply ./app.toml");
    let run = "tidewater agent run app --instance a --mount v=$PWD/m --key-dir keys -- sh -c 'cksum <m/file >sum; sleep 600'";
    assert_eq!(shell.code_of(run), Some(USAGE), "an agent checks its keys when it starts");
    assert_eq!(shell.code_of(&run.replace(" --key-dir keys", "")), Some(USAGE));
    shell.run("mkdir keys; mv b.key keys/v.key");
    let agent = shell.start(run);
    shell.await_code(&format!("printf '{MARKER}001\\n%.0s' $(seq 768) | cksum | cmp - sum"), 0);
    assert!(agent.stop().success());
    shell.run("rm -r keys");
    let needles = [MARKER.as_bytes(), &KEYS[0].as_bytes()[10..]];
    assert!(assert_absent(host.cluster.directory(), &needles) > 0);
}
