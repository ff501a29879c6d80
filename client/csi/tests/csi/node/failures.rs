//! Restarts, outages, dead mounts and competing nodes.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
    process::Child,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread::{self, JoinHandle},
};

use rustix::{mount::UnmountFlags, process::Signal};
use tidewater_client::{
    CreateOptions,
    keys::{Secret, SecretKind},
};
use tidewater_launcher::Daemon;
use tonic::Code;

use super::host::{
    Host, MIB, Volume, attachments, cluster, eventually, kill, mount_row, terminate, write_synced,
};

/// Writes numbered blocks synchronously until it is stopped.
pub(super) struct Writer {
    written: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<io::Result<()>>,
}

const BLOCKS: u64 = 256;

fn block(number: u64) -> Vec<u8> {
    number.to_le_bytes().repeat(512)
}

impl Writer {
    pub(super) fn start(path: &Path) -> Self {
        let mut options = File::options();
        options
            .write(true)
            .create(true)
            .custom_flags(rustix::fs::OFlags::DSYNC.bits().cast_signed());
        let file = options.open(path).unwrap();
        let written = Arc::<AtomicU64>::default();
        let stop = Arc::<AtomicBool>::default();
        let count = Arc::clone(&written);
        let stopping = Arc::clone(&stop);
        let thread = thread::spawn(move || {
            for number in (0..).take_while(|_| !stopping.load(Ordering::Relaxed)) {
                file.write_all_at(&block(number), number % BLOCKS * 4096)?;
                count.store(number + 1, Ordering::Relaxed);
            }
            Ok(())
        });
        Self { written, stop, thread }
    }

    pub(super) fn await_progress(&self) {
        let goal = self.written.load(Ordering::Relaxed) + 3;
        eventually("writes to complete", || {
            assert!(!self.thread.is_finished(), "a write has failed");
            (self.written.load(Ordering::Relaxed) >= goal).then_some(())
        });
    }

    /// Returns the number of blocks written.
    pub(super) fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap().unwrap();
        self.written.load(Ordering::Relaxed)
    }
}

pub(super) fn verify(path: &Path, written: u64) {
    let data = fs::read(path).unwrap();
    for number in written.saturating_sub(BLOCKS)..written {
        assert!(
            data[(number % BLOCKS * 4096) as usize..].starts_with(&block(number)),
            "block {number}"
        );
    }
}

fn has_exited(process: &mut Option<Child>) -> bool {
    let status = process.as_mut().unwrap().try_wait().unwrap();
    status.inspect(|status| assert!(status.success(), "{status}")).is_some()
}

#[test]
fn io_continues_through_20_kills_of_the_plugin_and_kills_of_the_keeper() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::start(&cluster, "a");
    let volumes = [("files", Some("ext4")), ("raw", None)];
    let volumes = volumes.map(|(name, kind)| Volume::create(&cluster, name, 32 * MIB, kind));
    let paths = [host.mount(&volumes[0], "p").join("file"), host.mount(&volumes[1], "q")];
    let writers = paths.each_ref().map(|path| Writer::start(path));
    for round in 0..20 {
        kill(&mut host.plugin);
        if round % 4 == 0 {
            // The keeper serves in the meantime.
            writers.iter().for_each(Writer::await_progress);
        }
        host.start_plugin();
        host.await_keeper(1);
        // In the other rounds, the plugin is killed while it resumes the attachments.
        if round % 2 == 1 {
            host.await_holder("server", host.plugin.as_ref());
            writers.iter().for_each(Writer::await_progress);
        }
        if round % 5 == 0 {
            kill(&mut host.keeper);
            host.start_keeper();
            host.await_keeper(2);
        }
    }
    let written = writers.map(Writer::finish);
    for ((volume, name), (path, written)) in
        volumes.iter().zip(["p", "q"]).zip(paths.iter().zip(written))
    {
        assert_eq!(host.problem(volume, &host.target(name)), None);
        host.unmount(volume, name);
        host.mount(volume, name);
        verify(path, written);
        host.unmount(volume, name);
    }
}

#[test]
fn an_encrypted_volume_needs_its_secret_only_to_be_staged() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::start(&cluster, "a");
    let plain = Volume::create(&cluster, "plain", 32 * MIB, Some("ext4"));
    let key = "k".repeat(32);
    let secret = Secret::new(SecretKind::KeyFile, key.as_bytes()).unwrap();
    let options = CreateOptions::default().replicas(1).encrypted(secret);
    cluster.block_on(cluster.control().volume("csi/v").create_with(32 * MIB, options)).unwrap();
    let keyless = Volume { id: "csi/v".to_owned(), ..plain.clone() };
    let with = |key: &str, volume: &Volume| Volume {
        secrets: [("key".to_owned(), key.to_owned())].into(),
        ..volume.clone()
    };
    for refused in [&keyless, &with(&"o".repeat(32), &keyless), &with(&key, &plain)] {
        assert_eq!(host.stage(refused).unwrap_err().code(), Code::InvalidArgument);
    }

    let volume = with(&key, &keyless);
    let path = host.mount(&volume, "p").join("file");
    let writer = Writer::start(&path);
    kill(&mut host.plugin);
    writer.await_progress();
    host.start_plugin();
    host.await_keeper(1);
    host.await_holder("server", host.plugin.as_ref());
    writer.await_progress();
    let written = writer.finish();
    let link = host.entries().next().unwrap().join("key");
    let stored = link.canonicalize().unwrap();
    host.unmount(&volume, "p");
    eventually("the master key to be removed", || (!stored.exists()).then_some(()));
    host.mount(&volume, "p");
    verify(&path, written);
    host.unmount(&volume, "p");
    assert!(!host.log("plugin").contains(&key) && !host.log("keeper").contains(&key));
}

#[test]
fn plugin_and_keeper_that_are_stopped_together_exit_in_turn() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "data", 32 * MIB, Some("ext4"));
    let writer = Writer::start(&host.mount(&volume, "p").join("file"));

    // Without a keeper, the plugin stays.
    kill(&mut host.keeper);
    terminate(host.plugin.as_ref());
    eventually("the plugin to stop", || {
        host.log("plugin").contains("stopping as soon as").then_some(())
    });
    writer.await_progress();
    assert!(!has_exited(&mut host.plugin));
    host.start_keeper();
    eventually("the plugin to exit", || has_exited(&mut host.plugin).then_some(()));

    // Without a plugin, the keeper stays.
    terminate(host.keeper.as_ref());
    eventually("the keeper to stop", || {
        host.log("keeper").contains("stopping as soon as").then_some(())
    });
    writer.await_progress();
    assert!(!has_exited(&mut host.keeper));
    host.start_plugin();
    eventually("the keeper to exit", || has_exited(&mut host.keeper).then_some(()));
    writer.await_progress();
    writer.finish();
    host.unmount(&volume, "p");
}

#[test]
fn dead_mount_is_reported_and_is_replaced_or_unstaged() {
    let Some(cluster) = cluster() else { return };
    let mut host = Host::start(&cluster, "a");
    let volumes = [("replaced", Some("ext4")), ("files", Some("ext4")), ("raw", None)];
    let volumes =
        volumes.map(|(name, kind)| (name, Volume::create(&cluster, name, 32 * MIB, kind)));
    let [target, ..] = volumes.each_ref().map(|(name, volume)| host.mount(volume, name));
    write_synced(&target.join("file"), b"kept").unwrap();
    host.kill_both();
    assert!(write_synced(&target.join("other"), b"lost").is_err());
    host.start_plugin();
    for (name, volume) in &volumes {
        assert!(host.problem(volume, &host.target(name)).unwrap().contains("lost"), "{name}");
    }

    // The next pod is published without another stage call, while the last one still has the dead mount.
    let next = host.publish(&volumes[0].1, "next", false).unwrap();
    assert_eq!(fs::read(next.join("file")).unwrap(), b"kept");
    write_synced(&next.join("other"), b"new").unwrap();
    host.unpublish(&volumes[0].1, "next").unwrap();
    for (name, volume) in &volumes {
        host.unmount(volume, name);
        assert!(mount_row(&host.staging(volume)).is_none() && !host.target(name).exists());
        assert_eq!(attachments(&cluster, volume), [], "{name}");
    }
}

#[test]
fn publish_never_binds_a_staging_directory_that_lacks_the_volume() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "data", 32 * MIB, Some("ext4"));
    let staging = host.staging(&volume);
    // This is all that a reboot leaves.
    fs::create_dir_all(&staging).unwrap();
    write_synced(&host.publish(&volume, "p", false).unwrap().join("file"), b"data").unwrap();

    rustix::mount::unmount(&staging, UnmountFlags::empty()).unwrap();
    assert_eq!(fs::read_dir(&staging).unwrap().count(), 0, "written to the node's disk");
    rustix::mount::mount("other", &staging, "tmpfs", rustix::mount::MountFlags::empty(), None)
        .unwrap();
    assert_eq!(host.publish(&volume, "q", false).unwrap_err().code(), Code::AlreadyExists);
    assert!(mount_row(&host.target("q")).is_none());

    rustix::mount::unmount(&staging, UnmountFlags::empty()).unwrap();
    assert_eq!(fs::read(host.publish(&volume, "q", false).unwrap().join("file")).unwrap(), b"data");
    host.unpublish(&volume, "q").unwrap();
    host.unmount(&volume, "p");
}

#[test]
fn io_waits_through_an_outage_which_does_not_block_unpublish() {
    let Some(cluster) = cluster() else { return };
    let host = Host::start(&cluster, "a");
    let volume = Volume::create(&cluster, "data", 32 * MIB, Some("ext4"));
    let target = host.mount(&volume, "p");
    host.publish(&volume, "q", false).unwrap();
    let writer = Writer::start(&target.join("file"));
    writer.await_progress();
    let daemons: Vec<Daemon> = cluster.daemons().collect();
    for &daemon in &daemons {
        cluster.pause(daemon).unwrap();
    }
    let problem = eventually("the stall to be reported", || host.problem(&volume, &target));
    assert!(problem.contains("I/O has been waiting"), "{problem}");
    host.unpublish(&volume, "q").unwrap();
    for &daemon in &daemons {
        cluster.resume(daemon).unwrap();
    }
    writer.await_progress();
    let written = writer.finish();
    assert_eq!(host.problem(&volume, &target), None);
    verify(&target.join("file"), written);
    host.unmount(&volume, "p");
}

#[test]
fn volume_is_taken_over_only_after_its_holders_heartbeat_has_expired() {
    let Some(cluster) = cluster() else { return };
    let old = Host::start(&cluster, "old");
    let new = Host::start(&cluster, "new");
    let volume = Volume::create(&cluster, "data", 32 * MIB, Some("ext4"));
    let stale = old.mount(&volume, "p");
    write_synced(&stale.join("file"), b"old").unwrap();
    let refusal = new.stage(&volume).unwrap_err();
    assert!(
        refusal.code() == Code::FailedPrecondition && refusal.message().contains("\"old\""),
        "{refusal}"
    );
    write_synced(&stale.join("file"), b"one").unwrap();

    let signal = |signal| {
        let pid = rustix::process::Pid::from_child(old.plugin.as_ref().unwrap());
        rustix::process::kill_process(pid, signal).unwrap();
    };
    signal(Signal::STOP);
    eventually("the take-over", || new.stage(&volume).ok());
    let target = new.publish(&volume, "p", false).unwrap();
    assert_eq!(fs::read(target.join("file")).unwrap(), b"one");
    write_synced(&target.join("file"), b"two").unwrap();
    signal(Signal::CONT);

    assert!(write_synced(&stale.join("file"), b"bad").is_err());
    assert!(old.problem(&volume, &stale).is_some());
    old.unmount(&volume, "p");
    write_synced(&target.join("still"), b"attached").unwrap();
    new.unmount(&volume, "p");
    assert_eq!(fs::read(new.mount(&volume, "p").join("file")).unwrap(), b"two");
    new.unmount(&volume, "p");
}
