//! Runs the commands of the README and the NBD client examples of the volumes guide.

use std::{fs, path::Path};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::harness::wait_until;

use crate::{
    demo,
    markdown::{Shown, commands, page, root},
    operations::{NBD_CLIENTS, section_commands},
    shell::{LIMIT, Shell},
    tool::{can_mount, command, have, run},
};

/// Tests boot no virtual machine; qemu-io opens its block device instead.
const MACHINE: &str = "qemu-system-x86_64";
const IMAGE_BYTES: usize = 16 << 20;
const VOLUME_BYTES: u64 = 8 << 30;

/// How a command is run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    /// As a dry run, because make may be running this test.
    Make,
    /// Starts the demo cluster that block clients use.
    Serve,
    /// In a shell with `$URI` set.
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
    let all = commands(&page("README.md")).into_iter().chain(section_commands(NBD_CLIENTS));
    let found: Vec<_> = all.filter(|c| way(&c.text) == wanted).collect();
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
fn the_volumes_guide_quotes_the_example_program() {
    let example = page("client/examples/hello.rs");
    assert!(
        page("docs/guides/volumes.md").contains(&example),
        "the guide differs from client/examples/hello.rs"
    );
}

/// Reads from the command's `-blockdev` with qemu-io, substituting the gateway and export of `uri`.
fn open_as_the_machine_does(text: &str, uri: &str) {
    let (_, rest) = text.split_once(" -blockdev ").expect("a block device");
    let options = rest.split_whitespace().next().expect("with options");
    let (server, export) = uri.strip_prefix("nbd://").and_then(|u| u.split_once('/')).expect("URI");
    let (host, port) = server.split_once(':').expect("an address");
    let mut replaced = 0;
    let ours: Vec<_> = options
        .split(',')
        .map(|option| match option.split_once('=').expect("key and value") {
            ("server.host", _) => ("server.host", host),
            ("server.port", _) => ("server.port", port),
            ("export", _) => ("export", export),
            other => other,
        })
        .inspect(|(key, _)| replaced += usize::from(["server.port", "export"].contains(key)))
        .map(|(key, value)| format!("{key}={value}"))
        .collect();
    assert_eq!(replaced, 2, "{options} names a server and an export");
    run("qemu-io", &["--image-opts", &ours.join(","), "-c", "read 0 4k"]);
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
    if !have(&[
        "bash",
        "qemu-img",
        "nbdcopy",
        "nbdinfo",
        "nbdfuse",
        "fio",
        "mkfs.ext4",
        "fstrim",
        "qemu-io",
    ]) {
        return;
    }
    let mounts = can_mount();
    let serve = shown(Way::Serve);
    assert_eq!(serve[0].text, "tidewater demo --serve --size 8GiB");
    let served = demo::serve("8GiB");
    let directory = tempfile::tempdir().expect("a directory");
    let mut image = vec![0; IMAGE_BYTES];
    StdRng::seed_from_u64(5).fill_bytes(&mut image);
    fs::write(directory.path().join("disk.img"), &image).expect("written");
    let undo = Mounts(directory.path());
    let mut shell = Shell::new(directory.path());
    shell.set("URI", &*served.uri);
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
    for Shown { text, .. } in shown(Way::Machine) {
        open_as_the_machine_does(&text, &served.uri);
    }
    served.stop();
}
