//! Importing and exporting disk images, and retiring templates.

use std::{fs, os::unix::fs::FileExt as _};

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::{Cluster, ClusterSpec, DeviceSpec, isolate_mounts};

use crate::{
    golden,
    on_tls::{reran_on_tls, with_certificates},
    operations::section,
    scene::three_servers,
    shell::Shell,
    tool::{can_mount, have},
    transcript,
};

pub(crate) const SECTION: &str = "Importing and exporting images";
pub(crate) const MOVING_IN: [&str; 4] =
    ["With one restart", "From Ceph RBD", "From LVM", "From Longhorn"];
const MIB: u64 = 1 << 20;
const NO_VOLUMES: &str = r#"names=$(tidewater volume list -o name); test -z "$names""#;

struct Site {
    shell: Shell,
    cluster: Cluster,
}

impl Site {
    /// Creates `disk.raw`, whose size is odd and whose data is in four chunks, and the same as `disk.qcow2`.
    fn start() -> Option<Self> {
        if !have(&[
            "bash",
            "qemu-img",
            "gzip",
            "xz",
            "bzip2",
            "zstd",
            "tar",
            "qemu-io",
            "mkfs.ext4",
        ]) {
            return None;
        }
        let devices = vec![DeviceSpec { capacity_bytes: 128 * MIB, ..DeviceSpec::default() }];
        let cluster = Cluster::start(ClusterSpec { devices, ..three_servers(8 * MIB) }).unwrap();
        let mut shell = Shell::new(cluster.directory());
        shell.set("TIDEWATER_ENDPOINT", cluster.endpoints().join(","));
        shell.set("TMPDIR", cluster.directory().to_str().unwrap());
        let file = fs::File::create(cluster.directory().join("disk.raw")).unwrap();
        for offset in [0, 8 * MIB - 777, 17 * MIB] {
            let mut data = vec![0; 300_001];
            StdRng::seed_from_u64(offset).fill_bytes(&mut data);
            file.write_all_at(&data, offset).unwrap();
        }
        file.set_len(20 * MIB + 1).unwrap();
        shell.run("qemu-img convert -O qcow2 disk.raw disk.qcow2");
        Some(Self { shell, cluster })
    }

    fn output(&self) -> String {
        fs::read_to_string(self.cluster.directory().join("out")).unwrap()
    }

    fn json(&self, command: &str) -> Value {
        self.shell.run(&format!("tidewater -o json {command} >out"));
        serde_json::from_str(&self.output()).unwrap()
    }

    fn assert_refused(&self, command: &str, code: i32, reason: &str) {
        let found = self.shell.code_of(&format!("tidewater {command} 2>out"));
        let error = self.output();
        assert!(found == Some(code) && error.contains(reason), "{command}: {found:?}: {error}");
    }

    fn assert_holds_disk(&self, source: &str) {
        self.shell.run(&format!(
            "tidewater volume export {source} - >copy; qemu-img compare disk.raw copy"
        ));
    }
}

#[test]
fn images_of_every_format_survive_a_round_trip_and_stay_thin() {
    let Some(site) = Site::start() else { return };
    site.shell.run("qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw disk.vmdk");
    site.shell.run("qemu-img convert -c -O qcow2 disk.raw './-a:b,c d.img'");
    for (name, file) in [
        ("r", "disk.raw"),
        ("v", "disk.vmdk"),
        ("q", "-- '-a:b,c d.img'"),
        ("p", "--expect-size 20971521B - < <(cat disk.raw)"),
    ] {
        let imported = site.json(&format!("volume import {file} {name}"));
        assert_eq!(imported["sizeBytes"], 20 * MIB + 4096, "{file}");
        assert_eq!(site.json(&format!("volume du {name}"))["dataBytes"], 4 * MIB, "{file}");
        site.assert_holds_disk(name);
        golden::pin("images", "volume import", &imported);
    }
    for format in ["raw", "qcow2", "vmdk"] {
        let file = format!("-x:y,z.{format}");
        golden::pin("images", "volume export", &site.json(&format!("volume export -- r {file}")));
        site.shell.run(&format!("qemu-img compare -F {format} disk.raw ./{file}"));
        site.shell.run(&format!("test $(du -m ./{file} | cut -f1) -le 5"));
    }
    site.shell.run(r#"grep -q 'SPARSE "-x:y,z.vmdk"' ./-x:y,z.vmdk; echo old >kept"#);
    site.assert_refused("volume export r kept", 4, "--overwrite");
    site.assert_refused("volume export r /dev/full", 1, "No space");
    site.assert_refused("volume export r - --format qcow2", 2, "only a raw image");
    site.assert_refused("volume import disk.raw r", 4, "already exists");
    site.shell.run("grep -qx old kept; tidewater volume export r kept --overwrite; cmp kept copy");
    assert_eq!(site.json("snapshot list")["items"], serde_json::json!([]));
}

#[test]
fn unsuitable_images_are_refused_and_references_are_followed_only_on_request() {
    let Some(site) = Site::start() else { return };
    site.shell.run(
        "qemu-img create -f qcow2 -b disk.raw -F raw child.qcow2
         qemu-img convert -O qcow2 -o data_file=data disk.raw split.qcow2
         qemu-img convert -O vmdk -o subformat=monolithicFlat disk.raw split.vmdk
         qemu-img create -f vmdk -b split.vmdk -F vmdk child.vmdk
         head -c 600000 disk.qcow2 >short.qcow2; echo '<html>' >page.qcow2
         qemu-img create -f parallels disk.hds 1M; cp page.qcow2 page.img; xz -Flzma <disk.raw >disk.lzma
         mkfs.ext4 -q ext4.raw 8M; head -c 7M ext4.raw >short.raw",
    );
    let referring = ["child.qcow2", "split.qcow2", "split.vmdk", "child.vmdk"];
    let others = [
        ("short.qcow2", "damaged or incomplete"),
        ("page.img", "HTML"),
        ("disk.lzma", "lzma"),
        ("disk.hds", "Parallels"),
        ("short.raw", "needs 8388608"),
        ("short.raw --format raw", "needs 8388608"),
        ("<(cat short.raw) --unknown-size", "needs 8388608"),
        ("<(cat short.raw) --unknown-size --size 1GiB --format raw", "needs 8388608"),
        ("<(cat short.raw) --expect-size 7MiB", "needs 8388608"),
        ("<(gzip <short.raw)", "needs 8388608"),
        ("<(cat disk.raw)", "--expect-size"),
        ("- --size 1GiB --format raw < <(cat disk.raw)", "--expect-size"),
        ("<(cat disk.raw) --allow-truncated", "--expect-size"),
        ("<(head -c -1 ext4.raw) --format raw --expect-size 8MiB", "has 8388607 bytes"),
        ("<(cat short.raw) --format raw --size 8MiB --expect-size 8MiB", "has 7340032 bytes"),
        ("<(cat ext4.raw) --expect-size 7MiB", "has 8388608 bytes"),
        ("disk.qcow2 --expect-size 8MiB", "is 8388608 bytes"),
        ("page.qcow2", "looks like raw"),
        ("<(cat disk.qcow2)", "looks like qcow2"),
        ("<(true)", "empty"),
        ("disk.qcow2 --size 1MiB", "larger"),
        ("<(cat disk.raw) --unknown-size --size 1MiB", "larger"),
    ];
    for (file, reason) in referring.map(|file| (file, "--follow-backing")).into_iter().chain(others)
    {
        site.assert_refused(&format!("volume import {file} v"), 2, reason);
    }
    site.shell.run(NO_VOLUMES);
    site.json("volume import <(cat ext4.raw) complete --unknown-size");
    site.json("volume import short.raw short --allow-truncated");
    assert!(!site.json("event list").to_string().to_lowercase().contains("resized"));
    for file in referring {
        site.json(&format!("volume import {file} {file} --follow-backing"));
        site.assert_holds_disk(file);
    }
}

#[test]
fn downloaded_and_exported_images_are_unpacked_and_converted() {
    let Some(site) = Site::start() else { return };
    site.shell.run(
        "for format in vhdx vdi; do qemu-img convert -O $format disk.raw disk.$format; done
         qemu-img convert -O vpc disk.raw dynamic; qemu-img convert -O vpc -o subformat=fixed disk.raw fixed.vhd
         qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw disk.vmdk; qemu-img create -f vmdk other.vmdk 1M
         gzip -k disk.raw disk.vmdk; bzip2 -k disk.raw; xz -0k disk.qcow2; zstd -q fixed.vhd; echo '<?xml' >vm.ovf
         tar cPf one.ova --transform 's,^,../escaped/,' vm.ovf disk.vmdk.gz; tar cf two.ova other.vmdk disk.vmdk
         tar czSf cloud.tar.gz disk.raw",
    );
    let files = "disk.vhdx disk.vdi dynamic fixed.vhd disk.raw.gz disk.raw.bz2 disk.qcow2.xz fixed.vhd.zst one.ova \
                 cloud.tar.gz";
    for (number, file) in
        files.split(' ').chain(["two.ova --disk disk.vmdk", "<(zstd <disk.raw)"]).enumerate()
    {
        site.json(&format!("volume import {file} v{number} --replicas 1"));
        site.assert_holds_disk(&format!("v{number}"));
    }
    site.shell.run("test ! -e ../escaped");
}

#[test]
fn format_raw_refuses_a_compressed_file_and_keeps_the_bytes_of_any_other() {
    let Some(site) = Site::start() else { return };
    site.shell.run("echo data | gzip >a.raw.gz");
    site.assert_refused("volume import a.raw.gz a --format raw", 2, "omit --format");
    site.json("volume import - a --format raw <a.raw.gz");
    site.shell
        .run("tidewater volume export a - >copy; cmp -n $(stat -c %s a.raw.gz) a.raw.gz copy");
}

#[test]
fn an_image_that_ends_within_its_last_cluster_is_refused() {
    let Some(site) = Site::start() else { return };
    site.shell.run("seq 1000000 >text.raw; truncate -s 4M text.raw");
    // The file that holds the data, and the options that create the image.
    for (number, (data, options)) in [
        ("image", "-O qcow2"),
        ("image", "-O qcow2 -c"),
        ("image", "-O qcow2 -o extended_l2=on"),
        ("data", "-O qcow2 -o data_file=data"),
        ("image", "-O vmdk"),
        ("image-flat", "-O vmdk -o subformat=monolithicFlat"),
    ]
    .into_iter()
    .enumerate()
    {
        site.shell.run(&format!(
            "rm -f image data; qemu-img convert {options} text.raw image
             tidewater volume import image v{number} --follow-backing --replicas 1
             tidewater volume export v{number} - | cmp - text.raw"
        ));
        for cut_bytes in [1, 511, 2000] {
            site.shell.run(&format!("truncate -s -{cut_bytes} {data}"));
            site.assert_refused("volume import image cut --follow-backing", 2, "incomplete");
        }
    }
    site.json("volume import image cut --follow-backing --allow-truncated");
}

#[test]
fn an_archive_that_contradicts_its_manifest_or_ends_between_members_is_refused() {
    let Some(site) = Site::start() else { return };
    site.shell.run(
        "echo '<?xml' >vm.ovf; sha256sum --tag vm.ovf disk.raw >vm.mf; sha1sum --tag disk.raw >old.mf
         tar cf good.ova vm.ovf vm.mf disk.raw; tar cf last.ova vm.ovf disk.raw old.mf
         tar cf lacking.ova vm.mf disk.raw; echo garbage >bad.mf; tar cf garbled.ova bad.mf disk.raw
         tar cf two.tar disk.raw disk.qcow2; head -c $((20 * 2 ** 20 + 1024)) two.tar >cut.tar
         echo >>vm.ovf; tar cf edited.ova vm.ovf vm.mf disk.raw
         mkdir changed; cp disk.raw changed; echo x | dd of=changed/disk.raw conv=notrunc
         tar cf changed.ova old.mf -C changed disk.raw; tar cf late.ova -C changed disk.raw -C .. old.mf",
    );
    for (file, reason) in [
        ("changed.ova", r#""disk.raw" has another checksum"#),
        ("<(gzip <late.ova)", r#""disk.raw" has another checksum"#),
        ("edited.ova", r#""vm.ovf" has another checksum"#),
        ("lacking.ova", r#""vm.ovf" is missing"#),
        ("garbled.ova", "invalid line"),
        ("<(cat cut.tar)", "incomplete"),
    ] {
        site.assert_refused(&format!("volume import {file} v"), 2, reason);
    }
    site.shell.run(NO_VOLUMES);
    for name in ["good", "last"] {
        site.json(&format!("volume import {name}.ova {name}"));
        site.assert_holds_disk(name);
    }
}

#[test]
fn a_file_that_grows_during_its_import_is_refused() {
    let Some(site) = Site::start() else { return };
    site.shell.run(
        r#"mkdir wrapper; printf '#!/bin/sh\necho >>disk.qcow2; exec %s "$@"' "$(command -v qemu-img)" >wrapper/qemu-img
           chmod +x wrapper/qemu-img; ! PATH=$PWD/wrapper:$PATH tidewater volume import disk.qcow2 v 2>out"#,
    );
    assert!(site.output().contains("has changed during the import"), "{}", site.output());
    site.shell.run(NO_VOLUMES);
}

#[test]
fn damaged_circular_ambiguous_and_busy_images_are_refused() {
    let Some(site) = Site::start() else { return };
    site.shell.run(
        r"gzip <disk.raw >disk.gz; head -c -100 disk.gz >short.gz; cp disk.gz guest.raw
         qemu-img convert -O vdi disk.raw disk.vdi; head -c -900000 disk.vdi >short.vdi
         qemu-img convert -O vpc disk.raw child.vhd; printf '\4' | dd of=child.vhd bs=1 seek=63 conv=notrunc
         tar cf two.ova disk.vdi disk.qcow2; head -c 100000 two.ova >short.ova; tar cf files.tar log
         cp disk.qcow2 base.qcow2; qemu-img create -f qcow2 -b base.qcow2 -F qcow2 top.qcow2; truncate -s 600000 base.qcow2
         qemu-img create -f qcow2 -u -b loop.qcow2 -F qcow2 other.qcow2 1M; mv other.qcow2 loop.qcow2
         qemu-img create -f qcow2 -b $PWD/disk.raw -F raw child.qcow2; gzip child.qcow2",
    );
    let _guest =
        site.shell.start("stdbuf -oL qemu-io -f raw -c 'read 0 512' -c 'sleep 600000' disk.raw");
    site.shell.await_code("grep -q 'read 512/512' log", 0);
    site.assert_refused("volume import short.gz v", 1, "damaged or incomplete");
    for (file, reason) in [
        ("disk.raw", "in use"),
        ("guest.raw", "gzip"),
        ("short.vdi", "damaged or incomplete"),
        ("child.vhd", "differencing"),
        ("two.ova", "--disk"),
        ("short.ova", "incomplete"),
        ("files.tar", "without a disk"),
        ("top.qcow2", "base.qcow2 is damaged"),
        ("loop.qcow2", "circular"),
        ("child.qcow2.gz", "refers to"),
    ] {
        site.assert_refused(&format!("volume import {file} v --follow-backing"), 2, reason);
    }
    site.shell.run(NO_VOLUMES);
    site.shell.run("tidewater volume create empty --size 1MiB --replicas 1");
    site.assert_refused("volume export empty disk.raw --overwrite", 4, "in use by a QEMU process");
}

#[test]
fn an_endless_pipe_stops_before_it_fills_the_cluster() {
    let Some(site) = Site::start() else { return };
    for size in ["", "--size 1GiB"] {
        site.assert_refused(
            &format!("volume import <(yes) v --unknown-size {size}"),
            4,
            "not enough space",
        );
    }
    site.shell.run(NO_VOLUMES);
}

#[test]
fn a_preallocated_image_that_may_not_fit_is_imported_only_on_request() {
    let Some(site) = Site::start() else { return };
    site.shell.run("fallocate -l 128MiB disk.raw");
    site.assert_refused("volume import disk.raw v", 4, "--no-reserve");
    site.json("volume import disk.raw v --no-reserve");
    assert_eq!(site.json("volume du v")["dataBytes"], 4 * MIB);
}

#[test]
fn a_larger_clone_grows_by_a_relative_size_and_reads_zeroes_beyond_its_parent() {
    let Some(site) = Site::start() else { return };
    site.json("volume import disk.raw base");
    site.json("snapshot create base@v1");
    site.assert_refused("snapshot clone base@v1 vm --size 20M", 2, "smaller");
    assert_eq!(site.json("snapshot clone base@v1 vm --size 30M")["sizeBytes"], 30 * MIB);
    assert_eq!(site.json("volume resize vm +2.2M")["sizeBytes"], 30 * MIB + 564 * 4096);
    site.assert_holds_disk("vm");
}

#[test]
fn an_import_that_is_stopped_or_killed_leaves_no_volume() {
    let Some(site) = Site::start() else { return };
    for (signal, code) in [("TERM", 130), ("KILL", 137)] {
        let script = format!(
            "mkfifo {signal}; tidewater volume import {signal} v --unknown-size --size 1GiB &
             exec 3>{signal}; cat disk.raw >&3; kill -{signal} $!; wait $!"
        );
        assert_eq!(site.shell.code_of(&script), Some(code), "{}", site.shell.printed());
        site.assert_refused("volume show v", 3, "v");
        site.shell.await_code(NO_VOLUMES, 0);
    }
}

#[test]
fn a_killed_export_leaves_no_file_and_no_child() {
    let Some(site) = Site::start() else { return };
    // The wrapper keeps the child alive after the conversion, so the kill always precedes the end of the export.
    site.shell.run(
        r#"tidewater volume import disk.raw v; mkdir wrapper target; mkfifo converted
           printf '#!/bin/sh\n%s "$@"; echo $$ >converted; exec sleep 300' "$(command -v qemu-img)" >wrapper/qemu-img
           chmod +x wrapper/qemu-img
           PATH=$PWD/wrapper:$PATH tidewater volume export v target/v.qcow2 &
           cat converted >child; kill -KILL $!; rmdir target"#,
    );
    site.shell.await_code("! test -e /proc/$(cat child)/exe", 0);
}

#[test]
fn a_retired_template_serves_the_snapshots_of_its_clone_and_follows_it_into_the_trash() {
    if reran_on_tls() {
        return;
    }
    let Some(site) = Site::start() else { return };
    let base = site.json("volume import disk.raw base")["id"].clone();
    site.json("snapshot create base@v1");
    let clone = site.json("snapshot clone base@v1 vm")["id"].clone();
    site.json("snapshot create vm@monday");
    site.assert_refused("volume delete base --yes", 4, "volume retire");
    site.assert_refused("volume flatten vm", 4, "volume retire");
    site.assert_refused("volume retire vm --yes", 4, "no clones");
    golden::pin("images", "volume retire", &site.json("volume retire base --yes"));
    site.assert_refused("snapshot clone base@v1 other", 3, "base");
    let issue = "tidewater cert issue host --ca /var/lib/tidewater/ca --role program --volume base --volume vm --out host";
    site.shell.run(&with_certificates(issue).unwrap());
    site.assert_holds_disk("vm@monday --tls-dir host");
    site.assert_holds_disk("vm --tls-dir host");
    site.json("volume delete vm --yes");
    site.json(&format!("volume trash purge {clone} --confirm vm"));
    site.shell.await_code(NO_VOLUMES, 0);
    assert_eq!(site.json(&format!("volume trash restore {base}"))["name"], "base");
    site.assert_holds_disk("base@v1");
}

#[test]
fn the_commands_for_disk_images_in_the_guide_run() {
    if reran_on_tls() {
        return;
    }
    let Some(site) = Site::start() else { return };
    for command in section(SECTION) {
        site.shell.run(&command);
    }
    transcript::assert_current(&[SECTION], &site.shell.printed());
    site.assert_holds_disk("debian-2");
}

/// Detaches the loop device that the file `device` names, even after a failure.
pub(crate) struct LoopDevice<'a>(pub(crate) &'a Shell);

impl Drop for LoopDevice<'_> {
    fn drop(&mut self) {
        let code = self.0.code_of("losetup --detach $(cat device)");
        eprintln!("losetup --detach: {code:?}");
    }
}

#[test]
fn a_device_gets_its_first_chunk_only_from_a_complete_export() {
    if !have(&["cmp", "losetup"]) || !can_mount() {
        return;
    }
    let Some(site) = Site::start() else { return };
    isolate_mounts(site.cluster.directory()).unwrap();
    site.shell.run("truncate -s 20M disk.raw; tidewater volume import disk.raw v");
    // The device's file system has room for only a part of the volume.
    site.shell.run(
        "mkdir small; mount -t tmpfs -o size=8m tmpfs small; echo old >small/file; truncate -s 20M small/file
         losetup --find --show small/file >device",
    );
    let _device = LoopDevice(&site.shell);
    for target in ["$(cat device) --overwrite", "- >$(cat device)"] {
        site.assert_refused(&format!("volume export v {target}"), 1, "cannot write");
        site.shell.run("cmp -n 1M $(cat device) /dev/zero");
    }
    site.shell.run(
        "mount -o remount,size=32m small; tidewater volume export v $(cat device) --overwrite
         cmp $(cat device) disk.raw; umount --lazy small",
    );
}

#[test]
fn a_mounted_device_is_refused_by_name_and_as_standard_input() {
    if !have(&["losetup"]) || !can_mount() {
        return;
    }
    let Some(site) = Site::start() else { return };
    isolate_mounts(site.cluster.directory()).unwrap();
    site.shell.run("mkfs.ext4 -q ext4.raw 8M; losetup --find --show ext4.raw >device");
    let _device = LoopDevice(&site.shell);
    site.shell.run("mkdir m; mount $(cat device) m");
    for source in ["$(cat device)", "- <$(cat device)", "ext4.raw"] {
        site.assert_refused(&format!("volume import {source} v"), 2, "in use");
    }
    site.shell.run("umount m; tidewater volume import - v <$(cat device)");
    site.assert_refused("volume export v ext4.raw --overwrite", 4, "in use by the loop device");
}

/// A loop device stands in for each source, and shell functions for the other products' commands.
#[test]
fn the_commands_for_moving_in_run() {
    if reran_on_tls() || !have(&["cmp", "losetup"]) || !can_mount() {
        return;
    }
    let Some(site) = Site::start() else { return };
    // The sources consist of whole blocks. The first bytes would pass for gzip data without `--format raw`.
    site.shell.run("truncate -s 20M disk.raw; echo data | gzip | dd of=disk.raw conv=notrunc");
    site.shell.run("losetup --find --show --read-only disk.raw >device");
    let _device = LoopDevice(&site.shell);
    let stand_ins = r#"rbd() { if [ "$1" = export ]; then cat $(cat device); fi; }
        lvchange() { :; }
        kubectl() { while [ "$1" != -- ]; do shift; done; shift; "$@"; }"#;
    for (title, volume) in MOVING_IN.into_iter().zip(["shop", "web", "db", "csi/notes"]) {
        for command in section(title) {
            let command = command
                .replace("20GiB", "20MiB")
                .replace("/dev/rbd/rbd/shop@move", "$(cat device)")
                .replace("/dev/vg0/db", "$(cat device)")
                .replace("/dev/longhorn/VOLUME", "$(cat device)");
            site.shell.run(&format!("{stand_ins}\n{command}"));
        }
        site.assert_holds_disk(volume);
        assert_eq!(site.json(&format!("volume du {volume}"))["dataBytes"], 4 * MIB, "{title}");
    }
}
