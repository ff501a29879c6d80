//! Growing ext4 before its mount, as a process without `CAP_SYS_RESOURCE` must.

use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};

use crate::{
    mounting::{Host, is_possible},
    on_tls::{reran_on_tls, tls_directory},
    shell::Shell,
};

/// The volume that the certificate `db` is granted.
const VOLUME: &str = "prod/db-01";
const HAS_GROWN: &str = "[ $(df -m --output=size m | tail -1) -gt 200 ]";
/// Leaves what an interrupted resize2fs does: damage, and the mark of errors in the superblock.
const DAMAGE: &str =
    "debugfs -w -R 'clri file' $1; debugfs -w -R 'clri <7>' $1; debugfs -w -R 'ssv state 2' $1";

struct Site {
    shell: Shell,
    mount: String,
    _host: Host,
}

impl Site {
    /// Creates an encrypted volume whose file system holds `file`, and has missed a resize.
    fn start() -> Option<Self> {
        if reran_on_tls() || !is_possible(&["debugfs", "e2fsck", "resize2fs"]) {
            return None;
        }
        remove_capability_from_bounding_set(CapabilitySet::SYS_RESOURCE).expect("root may drop it");
        let host = Host::start();
        let shell = host.shell();
        let mount = format!(
            "PATH=$PWD/tools:$PATH tidewater volume mount {VOLUME} m --key-file key --timeout 1m --tls-dir {}",
            tls_directory("db")
        );
        shell.run(&format!(
            "mkdir tools; head -c 32 /dev/urandom | base64 >key; head -c 3M /dev/urandom >file
             tidewater volume create {VOLUME} --size 64MiB --key-file key
             {mount} --format; cp file m; tidewater volume unmount m; tidewater volume resize {VOLUME} 256MiB"
        ));
        Some(Self { shell, mount, _host: host })
    }

    /// Makes the next resize2fs cause damage, and then run `end`.
    fn sabotage(&self, end: &str) {
        self.shell.run(&format!(
            "cat >tools/resize2fs <<'END'\n#!/bin/sh\nrm $0; resize2fs $1; {DAMAGE}; {end}\nEND\nchmod +x tools/resize2fs"
        ));
    }

    /// Kills the mount's server, which is the parent of the helper that runs the tool, during a growth.
    fn interrupt_growth(&self) {
        self.sabotage("kill -KILL $(cut -d' ' -f4 /proc/$PPID/stat) $PPID");
        assert_ne!(self.shell.code_of(&self.mount), Some(0));
        self.shell.run(&format!("tidewater snapshot list {VOLUME} | grep before-growth"));
    }

    fn on_device(&self, script: &str) {
        self.shell.run(&format!(
            "tidewater volume device attach {VOLUME} --key-file key --take-over -o json >device
             set -- $(grep -om1 '/dev/[a-z0-9]*' device); {script}; tidewater volume device detach {VOLUME}"
        ));
    }

    /// Mounts the volume, runs `check`, and unmounts it. No snapshot may remain.
    fn assert_mounts(&self, check: &str) {
        self.shell.run(&format!("{}\n{check}\ntidewater volume unmount m", self.mount));
        self.shell.run(&format!(
            r#"names=$(tidewater snapshot list {VOLUME} -o name); test -z "$names""#
        ));
        self.on_device("e2fsck -fn $1");
    }
}

#[test]
fn a_failed_or_killed_growth_is_rolled_back() {
    let Some(site) = Site::start() else { return };
    site.sabotage("exit 1");
    site.assert_mounts(&format!("cmp file m/file; if {HAS_GROWN}; then exit 1; fi"));
    site.interrupt_growth();
    site.assert_mounts(&format!("cmp file m/file; {HAS_GROWN}"));
}

#[test]
fn a_file_system_that_was_repaired_and_used_after_a_killed_growth_is_not_rolled_back() {
    let Some(site) = Site::start() else { return };
    site.interrupt_growth();
    site.on_device("e2fsck -fy $1 || [ $? = 1 ]; mount $1 m; echo later >m/later; umount m");
    site.assert_mounts("grep later m/later");
}

#[test]
fn a_file_system_with_errors_is_neither_repaired_unasked_nor_mounted_for_writing() {
    let Some(site) = Site::start() else { return };
    site.on_device(DAMAGE);
    for _ in 0..2 {
        site.shell.run(&format!("if {} 2>out; then exit 1; fi; grep 'e2fsck -f' out", site.mount));
    }
    site.on_device("e2fsck -fy $1 || [ $? = 1 ]");
    site.assert_mounts(HAS_GROWN);
}
