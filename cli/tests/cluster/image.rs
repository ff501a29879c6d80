//! A real ext4 image goes in and comes out byte for byte, while processes are killed on the way.

use std::{path::Path, process::Stdio, time::Duration};

use tidewater_cli::harness::{ClusterSpec, wait_until};

use crate::{
    scene::{Scene, four_servers},
    tool::{command, file, finish, gather_sources, have, run},
};

const IMAGE_BYTES: u64 = 384 << 20;
/// Lower and upper bounds on the total size of the files in the image.
const TREE_BYTES: u64 = 200 << 20;
const TREE_BYTES_MAX: u64 = 260 << 20;
/// Copying the image takes seconds; failovers on the way some more.
const COPY_LIMIT: Duration = Duration::from_mins(2);
const SEGMENT_BYTES: u64 = 32 << 20;

fn create_image(directory: &Path) -> String {
    let size = format!("{}K", IMAGE_BYTES >> 10);
    let tree = file(directory, "tree");
    let image = file(directory, "source.img");
    let bytes = gather_sources(Path::new(&tree), TREE_BYTES);
    assert!((TREE_BYTES..TREE_BYTES_MAX).contains(&bytes), "{bytes} bytes of files");
    run("mkfs.ext4", &["-q", "-F", "-b", "4096", "-i", "4096", "-d", &tree, &image, &size]);
    image
}

/// Runs a copy; once some segments are placed, kills the busiest chunkserver and the meta leader under it, and
/// restarts both.
fn copy_under_kills(scene: &mut Scene, program: &str, args: &[&str]) {
    let mut copy = command(program, args).stdout(Stdio::null()).spawn().expect("the copy starts");
    let victims = wait_until("a primary and a leader to kill", COPY_LIMIT, || {
        let ended = copy.try_wait().expect("child status is available");
        assert!(ended.is_none(), "{program} ended: {ended:?}");
        let busiest = scene.cluster.busiest(scene.volume).map_err(|e| e.to_string())?;
        let busiest = busiest.ok_or("no segment is placed")?;
        Ok([busiest, scene.cluster.leader().ok_or("no leader")?])
    })
    .expect("the copy writes");
    // Kill both together, or the transfer might finish between the kills.
    scene.cluster.kill_together(&victims).expect("killed");
    let ended = copy.try_wait().expect("child status is available");
    assert!(ended.is_none(), "{program} had ended when {victims:?} were killed: {ended:?}");
    scene.cluster.await_leader().expect("another leader");
    for daemon in victims {
        scene.cluster.restart(daemon).expect("restarted");
    }
    let status = finish(&mut copy, program, COPY_LIMIT);
    assert!(status.success(), "{program}: {status}");
    scene.await_full_redundancy();
}

fn come_back(scene: &Scene, image: &str) {
    run("qemu-img", &["compare", "-f", "raw", "-F", "raw", image, &scene.uri()]);
    let back = file(scene.cluster.directory(), "back.img");
    run("nbdcopy", &[&scene.uri(), &back]);
    run("cmp", &[image, &back]);
    run("e2fsck", &["-fn", &back]);
}

const TOOLS: [&str; 6] = ["mkfs.ext4", "e2fsck", "nbdcopy", "nbdinfo", "qemu-img", "cmp"];

#[test]
fn an_image_written_with_nbdcopy_reads_back_after_kills() {
    if !have(&TOOLS) {
        return;
    }
    let mut scene =
        Scene::start(ClusterSpec { metas: 3, ..four_servers(SEGMENT_BYTES) }, IMAGE_BYTES);
    let image = create_image(scene.cluster.directory());
    let uri = scene.uri();
    copy_under_kills(&mut scene, "nbdcopy", &["--flush", &image, &uri]);
    come_back(&scene, &image);
    let info = run("nbdinfo", &["--size", &uri]);
    assert_eq!(info.trim(), IMAGE_BYTES.to_string());
    scene.cluster.stop(scene.gateway).expect("the gateway ends cleanly");
}

#[test]
fn an_image_written_with_qemu_img_reads_back_after_kills() {
    if !have(&TOOLS) {
        return;
    }
    let mut scene =
        Scene::start(ClusterSpec { metas: 3, ..four_servers(SEGMENT_BYTES) }, IMAGE_BYTES);
    let image = create_image(scene.cluster.directory());
    let uri = scene.uri();
    let args = ["convert", "-n", "-W", "-f", "raw", "-O", "raw", &image, &uri];
    copy_under_kills(&mut scene, "qemu-img", &args);
    come_back(&scene, &image);
}
