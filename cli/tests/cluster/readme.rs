//! Runs the commands of the README and the NBD client examples of the gateway guide.

use std::{fs, path::Path};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::harness::{Cluster, ClusterSpec, wait_until};
use tidewater_proto::rpc::Durability;

use crate::{
    markdown::{Shown, commands, page, root, sections},
    on_tls::{reran_on_tls, tls_directory},
    operations::{NBD_CLIENTS, section_commands},
    scene::four_servers,
    shell::{LIMIT, Shell},
    tool::{can_mount, command, have, run},
};

/// Here qemu-io opens only the block device. `virtual_machine.rs` boots a guest.
const MACHINE: &str = "qemu-system-x86_64";
const VOLUME: &str = "prod/db-01";
const IMAGE_BYTES: usize = 16 << 20;
const VOLUME_BYTES: u64 = 8 << 30;

/// How a command is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// As a dry run, because make may be running this test.
    Make,
    /// By the tests of the demo.
    Serve,
    /// In a shell with `$URI` and `$LOCAL_URI` set.
    BlockClient,
    /// Only the block device is opened.
    Machine,
}

fn way(text: &str) -> Way {
    match text.split_whitespace().next().expect("a command") {
        "make" => Way::Make,
        "tidewater" if text.contains(" demo --serve ") => Way::Serve,
        MACHINE => Way::Machine,
        _ => Way::BlockClient,
    }
}

fn shown(wanted: Way) -> Vec<Shown> {
    let readme = sections(&page("README.md")).into_iter();
    let elsewhere = [crate::up::README_SECTION, crate::setup::README_SECTION];
    let readme = readme.filter(|section| !elsewhere.contains(&section.title.as_str()));
    let mut all: Vec<_> = readme.flat_map(|section| section.commands).collect();
    if wanted != Way::Make {
        all.extend(section_commands(NBD_CLIENTS));
        all.extend(section_commands(crate::virtual_machine::REMOTE));
    }
    let found: Vec<_> = all.into_iter().filter(|c| way(&c.text) == wanted).collect();
    assert!(!found.is_empty(), "no {wanted:?} command is documented");
    found
}

#[test]
fn the_make_targets_of_the_pages_are_there() {
    if !have(&["bash", "make"]) {
        return;
    }
    let results = commands(&page("docs/results.md"));
    assert!(!results.is_empty() && results.iter().all(|c| way(&c.text) == Way::Make));
    for Shown { text, .. } in shown(Way::Make).into_iter().chain(results) {
        let text = text.replacen("make ", "make --dry-run ", 1);
        let dry = command("bash", &["-c", &text]).current_dir(root()).output().expect("make runs");
        assert!(dry.status.success(), "{text}: {}", String::from_utf8_lossy(&dry.stderr));
    }
}

#[test]
fn the_readme_of_the_library_quotes_its_short_example() {
    let example = page("client/examples/clone.rs");
    assert!(page("client/README.md").contains(&example), "the README differs from the example");
    assert!(example.lines().count() <= 25 && !example.contains("rpc"));
}

/// Reads from the command's `-blockdev` with qemu-io, through the gateway at `port`.
fn open_as_the_machine_does(text: &str, port: u16) {
    let value =
        |flag: &str| text.split_whitespace().skip_while(|word| *word != flag).nth(1).expect(flag);
    let options = value("-blockdev").replace("server.port=10809", &format!("server.port={port}"));
    assert_ne!(options, value("-blockdev"), "the command names the gateway's port");
    run("qemu-io", &["--object", value("-object"), "--image-opts", &options, "-c", "read 0 4k"]);
}

/// Unmounts the examples' mount points on drop, even after a failure.
struct Mounts<'a>(&'a Path);

impl Drop for Mounts<'_> {
    fn drop(&mut self) {
        for point in ["mnt", "disk"] {
            let point = self.0.join(point);
            let undone = command("umount", &["-q", "-l", &point.to_string_lossy()]).status();
            eprintln!("umount {}: {undone:?}", point.display());
        }
    }
}

#[test]
fn the_readme_commands_for_block_clients_run() {
    if reran_on_tls()
        || !have(&[
            "bash",
            "qemu-img",
            "nbdcopy",
            "nbdinfo",
            "nbdfuse",
            "fio",
            "mkfs.ext4",
            "fstrim",
            "qemu-io",
        ])
    {
        return;
    }
    let mounts = can_mount();
    let serve = shown(Way::Serve);
    assert_eq!(serve[0].text, "tidewater demo --serve --size 8GiB");
    let spec = ClusterSpec { metas: 1, chunkservers: 1, ..four_servers(64 << 20) };
    let cluster = Cluster::start(spec).expect("the cluster starts");
    cluster.create_volume(VOLUME, VOLUME_BYTES, 1, Durability::Sync).expect("created");
    let directory = tempfile::tempdir().expect("a directory");
    let mut image = vec![0; IMAGE_BYTES];
    StdRng::seed_from_u64(5).fill_bytes(&mut image);
    fs::write(directory.path().join("disk.img"), &image).expect("written");
    let undo = Mounts(directory.path());
    let mut shell = Shell::new(directory.path());
    let port = shell.port();
    let tls = tls_directory("db");
    shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
    shell.set("URI", format!("nbds://127.0.0.1:{port}/{VOLUME}?tls-certificates={tls}"));
    shell.set("LOCAL_URI", format!("nbd+unix:///{VOLUME}?socket=nbd.sock"));
    let _gateway = shell.start(&format!(
        "tidewater gateway run --export {VOLUME} --program db --tls-dir {tls} --listen 127.0.0.1:{port} --unix nbd.sock"
    ));
    shell.await_code("nbdinfo \"$URI\"", 0);
    for Shown { needs_root, text } in shown(Way::BlockClient) {
        if needs_root && !mounts {
            continue;
        }
        shell.run(&text);
        if text.ends_with('&') {
            wait_until(&text, LIMIT, || match fs::metadata(directory.path().join("disk")) {
                Ok(data) if data.len() == VOLUME_BYTES => Ok(()),
                other => Err(format!("{:?}", other.map(|d| d.len()))),
            })
            .expect("the file has the volume's size");
        }
    }
    drop(undo);
    // nbdfuse exits some time after its file is unmounted, and the gateway admits no other client until then.
    shell.await_code("nbdinfo \"$URI\"", 0);
    for Shown { text, .. } in shown(Way::Machine) {
        open_as_the_machine_does(&text, port);
    }
}
