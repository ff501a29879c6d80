//! The disk with faults, as programs see it.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use rustix::{fs::OFlags, io::Errno};
use tempfile::TempDir;
use tidewater_jepsen::disk::{Access, Class, Effect, FaultyDisk, Keep, Rule, can_mount};
use tidewater_launcher::wait_until;

const SECTOR: usize = 512;
const LIMIT: Duration = Duration::from_secs(10);

/// A faulty disk in a temporary directory.
struct Scene {
    disk: FaultyDisk,
    directory: TempDir,
}

/// Mounts a disk, or prints the reason for skipping the test.
fn scene() -> Option<Scene> {
    if let Err(why) = can_mount() {
        tidewater_proto::testing::skip(&why);
        return None;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let at = |name: &str| directory.path().join(name);
    let disk = FaultyDisk::mount(&at("disk"), &at("beneath"), 1).expect("a disk");
    Some(Scene { disk, directory })
}

impl Scene {
    fn path(&self, name: &str) -> std::path::PathBuf {
        self.disk.path().join(name)
    }

    /// A file of the slots' class.
    fn slots(&self) -> File {
        fs::create_dir_all(self.path("d0")).expect("a directory");
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        options.open(self.path("d0/slots")).expect("a file")
    }

    fn rule(&self, access: Access, effect: Effect) -> tidewater_jepsen::disk::RuleId {
        self.disk.add(Rule { access, class: Some(Class::Slots), effect, one_in: 1 })
    }
}

/// Writes 64 KiB of `x` to `path` with `dd` and the options `how`.
fn dd(path: &Path, how: &[&str]) {
    let script = format!(
        "tr '\\0' 'x' </dev/zero | dd of={} bs=4096 count=16 iflag=fullblock {}",
        path.display(),
        how.join(" ")
    );
    let status = Command::new("bash").args(["-c", &script]).stderr(Stdio::null()).status();
    assert!(status.expect("bash runs").success());
}

fn is_whole(path: &Path) -> bool {
    fs::read(path).is_ok_and(|bytes| bytes == vec![b'x'; 65536])
}

#[test]
fn only_synced_writes_of_a_program_survive_a_power_loss() {
    let Some(scene) = scene() else { return };
    let path = |name: &str| scene.path(name);
    let all: [(&str, &[&str], bool); 4] = [
        ("careless", &[], false),
        ("fsync", &["conv=fsync"], true),
        ("fdatasync", &["conv=fdatasync"], true),
        ("direct", &["oflag=direct,dsync"], true),
    ];
    for (name, how, _) in all {
        dd(&path(name), how);
        assert!(is_whole(&path(name)), "{name}");
    }
    let lost = scene.disk.cut(Keep::None).expect("cut");
    assert!(lost.had_unsynced(), "{lost:?}");
    for (name, _, survives) in all {
        let found = fs::read(path(name)).map(|bytes| bytes.len());
        assert_eq!(is_whole(&path(name)), survives, "{name}: {found:?} {lost:?}");
    }
}

#[test]
fn a_partial_power_loss_tears_writes_at_sector_boundaries() {
    let Some(scene) = scene() else { return };
    let file = scene.slots();
    file.write_all_at(&vec![1; 65536], 0).expect("written");
    file.sync_all().expect("synced");
    file.write_all_at(&vec![2; 65536], 0).expect("written");
    drop(file);
    let lost = scene.disk.cut(Keep::Half).expect("cut");
    assert_eq!(lost.sectors + lost.kept, 128);
    let found = fs::read(scene.path("d0/slots")).expect("there");
    let sectors: Vec<_> = found.chunks(SECTOR).map(|sector| sector[0]).collect();
    assert!(found.chunks(SECTOR).all(|sector| sector.iter().all(|byte| *byte == sector[0])));
    assert!(sectors.contains(&1) && sectors.contains(&2), "{sectors:?}");
}

#[test]
fn a_power_loss_reverts_unsynced_directory_entries() {
    let Some(scene) = scene() else { return };
    let path = |name: &str| scene.path(name);
    let put = |name: &str, text: &str| {
        let mut file = File::create(path(name)).expect("made");
        file.write_all(text.as_bytes()).expect("written");
        file.sync_all().expect("synced");
    };
    let sync_directory = || File::open(path("")).and_then(|directory| directory.sync_all());
    put("a", "old");
    put("gone", "still");
    sync_directory().expect("synced");
    put("a.new", "new");
    fs::rename(path("a.new"), path("a")).expect("renamed");
    fs::remove_file(path("gone")).expect("removed");
    fs::create_dir(path("folder")).expect("made");
    scene.disk.cut(Keep::None).expect("cut");
    assert_eq!(fs::read_to_string(path("a")).expect("there"), "old");
    assert_eq!(fs::read_to_string(path("gone")).expect("there"), "still");
    assert_eq!(fs::read_to_string(path("a.new")).expect("its bytes and it were synced"), "new");
    assert!(!path("folder").exists());
    fs::rename(path("a.new"), path("a")).expect("renamed");
    sync_directory().expect("synced");
    scene.disk.cut(Keep::None).expect("cut");
    assert_eq!(fs::read_to_string(path("a")).expect("there"), "new");
    assert!(!path("a.new").exists());
    assert_eq!(
        fs::read_dir(scene.directory.path().join("beneath/trash")).expect("a directory").count(),
        0
    );
}

#[test]
fn fault_rules_affect_only_their_file_class_and_count_hits() {
    let Some(scene) = scene() else { return };
    let file = scene.slots();
    let other = File::create(scene.path("identity.json")).expect("made");
    let error = |result: io::Result<()>| result.expect_err("broken").raw_os_error();
    let eio = Effect::Fail(Errno::IO.raw_os_error());
    for access in [Access::Write, Access::Read, Access::Sync] {
        let rule = scene.rule(access, eio);
        let result = match access {
            Access::Write => file.write_all_at(&[1; SECTOR], 0),
            Access::Read => file.read_exact_at(&mut [0; 1], 0),
            Access::Sync => file.sync_all(),
            Access::Grow | Access::Overwrite | Access::ReadDevice(_) | Access::WriteDevice(_) => {
                unreachable!("not among the cases")
            }
        };
        assert_eq!(error(result), Some(Errno::IO.raw_os_error()), "{access:?}");
        other.write_all_at(&[1], 0).and_then(|()| other.sync_all()).expect("another class");
        assert_eq!(scene.disk.lift(rule), 1, "{access:?}");
        file.write_all_at(&[0; SECTOR], 0).and_then(|()| file.sync_all()).expect("lifted");
    }
    let full = scene.rule(Access::Write, Effect::Fail(Errno::NOSPC.raw_os_error()));
    let room = rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 1 << 20);
    assert_eq!(room, Err(Errno::NOSPC));
    assert_eq!(scene.disk.lift(full), 1);
}

#[test]
fn writes_are_lost_torn_and_misdirected_behind_an_acknowledgement() {
    let Some(scene) = scene() else { return };
    let file = scene.slots();
    let found = |at| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).expect("read");
        byte[0]
    };
    file.write_all_at(&[1; 16384], 0).expect("written");
    for (effect, byte) in [(Effect::Lose, 2), (Effect::Tear, 3), (Effect::Misdirect, 4)] {
        let rule = scene.rule(Access::Write, effect);
        file.write_all_at(&[byte; 4096], 4096).expect("acknowledged");
        assert_eq!(scene.disk.lift(rule), 1);
    }
    let found: Vec<_> = [0, 4096, 4096 + 2047, 4096 + 2048, 8191, 8192].map(found).to_vec();
    assert_eq!(found, [1, 3, 3, 1, 1, 4]);
}

#[test]
fn a_sync_that_lies_makes_nothing_durable() {
    let Some(scene) = scene() else { return };
    let file = scene.slots();
    file.write_all_at(&[1; SECTOR], 0).and_then(|()| file.sync_all()).expect("synced");
    let rule = scene.rule(Access::Sync, Effect::Lie);
    file.write_all_at(&[2; SECTOR], 0).and_then(|()| file.sync_all()).expect("acknowledged");
    assert_eq!(scene.disk.lift(rule), 1);
    drop(file);
    assert_eq!(scene.disk.cut(Keep::None).expect("cut").sectors, 1);
    assert_eq!(fs::read(scene.path("d0/slots")).expect("there"), [1; SECTOR]);
}

#[test]
fn reads_return_stored_corruption_and_transient_flips() {
    let Some(scene) = scene() else { return };
    let file = scene.slots();
    file.write_all_at(&[1; 8192], 0).expect("written");
    let read = || {
        let mut bytes = vec![0; 8192];
        file.read_exact_at(&mut bytes, 0).expect("read");
        bytes.iter().map(|byte| (byte ^ 1).count_ones()).sum::<u32>()
    };
    let rule = scene.rule(Access::Read, Effect::Flip);
    assert_eq!(read(), 1);
    assert_eq!(scene.disk.lift(rule), 1);
    assert_eq!(read(), 0, "this time only");
    assert_eq!(scene.disk.corrupt(Class::Journal, 3, 1).expect("corrupted"), 0, "no such file");
    assert_eq!(scene.disk.corrupt(Class::Slots, 3, 1).expect("corrupted"), 3);
    assert_eq!((read(), read()), (3, 3));
    assert_eq!(scene.disk.corrupt_reads(), 2);
    file.write_all_at(&[1; 8192], 0).expect("written");
    assert_eq!((read(), scene.disk.corrupt_reads()), (0, 2), "what is written again is sound");
}

#[test]
fn a_slow_disk_replies_late_and_a_hung_disk_replies_once_resumed() {
    let Some(scene) = scene() else { return };
    let file = scene.slots();
    let late = Duration::from_millis(150);
    let rule = scene.rule(Access::Write, Effect::Delay(late));
    let begun = Instant::now();
    file.write_all_at(&[1; SECTOR], 0).expect("written");
    assert!(begun.elapsed() >= late);
    scene.disk.lift(rule);
    let rule = scene.rule(Access::Sync, Effect::Hang);
    // Use a child process, because waiting on our own held reply would deadlock.
    let path = scene.path("d0/slots");
    let mut program = Command::new("sync").arg(&path).spawn().expect("sync runs");
    let is_held = || if scene.disk.held() == 1 { Ok(()) } else { Err(String::new()) };
    wait_until("a held answer", LIMIT, is_held).expect("held");
    fs::write(scene.path("other"), "x").expect("other files go on");
    assert_eq!(program.try_wait().expect("its state"), None, "it waits");
    assert_eq!(scene.disk.lift(rule), 1);
    assert!(program.wait().expect("it ends").success(), "synced after all");
}

#[test]
fn a_write_under_way_when_the_power_goes_is_not_acknowledged_and_may_be_torn() {
    let Some(scene) = scene() else { return };
    let path = scene.path("journal-0");
    let ring = vec![1; 4096 * 4];
    fs::write(&path, &ring).and_then(|()| File::open(&path)?.sync_all()).expect("a file");
    scene.disk.freeze();
    let reported = scene.directory.path().join("told");
    let script = format!(
        "tr '\\0' '\\2' </dev/zero | dd of={} bs=16384 count=1 conv=notrunc iflag=fullblock oflag=direct,dsync; echo > {}",
        path.display(),
        reported.display()
    );
    let mut program =
        Command::new("bash").args(["-c", &script]).stderr(Stdio::null()).spawn().expect("bash");
    let is_held = || if scene.disk.held() == 1 { Ok(()) } else { Err(String::new()) };
    wait_until("a write under way", LIMIT, is_held).expect("held");
    assert!(!reported.exists(), "nothing is acknowledged while the power goes");
    program.kill().expect("killed");
    scene.disk.let_go();
    program.wait().expect("gone");
    let lost = scene.disk.cut(Keep::Half).expect("cut");
    assert_eq!(lost.sectors + lost.kept, 32);
    let found = fs::read(&path).expect("there");
    assert!(found.contains(&1) && found.contains(&2) && found.len() == ring.len());
}

#[test]
fn locks_and_direct_access_work_as_on_other_disks() {
    let Some(scene) = scene() else { return };
    let lock = File::create(scene.path("lock")).expect("made");
    let again = File::open(scene.path("lock")).expect("opened");
    lock.try_lock().expect("locked");
    assert!(again.try_lock().is_err());
    drop(lock);
    again.try_lock().expect("free again");
    let flags = (OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed();
    let direct = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .custom_flags(flags)
        .open(scene.path("x"));
    direct.expect("opened past the page cache");
    tidewater_launcher::check_direct_io(scene.disk.path()).expect("a disk");
}

#[test]
fn a_dropped_disk_is_unmounted_and_its_backing_files_remain() {
    let Some(scene) = scene() else { return };
    fs::write(scene.path("a"), "b").expect("written");
    let mountpoint = scene.disk.path().to_path_buf();
    drop(scene.disk);
    assert!(!mountpoint.join("a").exists());
    let beneath = scene.directory.path().join("beneath/data/a");
    assert_eq!(fs::read_to_string(beneath).expect("there"), "b");
}

#[test]
fn a_full_file_system_allows_overwrites_and_a_device_fault_spares_other_devices() {
    let Some(scene) = scene() else { return };
    let disk = &scene.disk;
    let [sick, sound] = ["d0", "d1"].map(|device| {
        let path = disk.path().join(device).join("slots");
        fs::create_dir(disk.path().join(device))
            .and_then(|()| fs::write(&path, [1; 8192]))
            .expect("written");
        path
    });
    for access in [Access::ReadDevice(0), Access::Grow] {
        disk.add(Rule { access, class: None, effect: Effect::Fail(5), one_in: 1 });
    }
    assert!(fs::read(&sick).is_err() && fs::read(&sound).is_ok());
    assert_eq!(rustix::fs::statvfs(&sound).expect("answered").f_bavail, 0);
    let file = File::options().write(true).open(&sound).expect("opens");
    let write = |offset| file.write_all_at(&[2; 4096], offset).map_err(|error| error.kind());
    assert_eq!([write(0), write(8192)], [Ok(()), Err(io::ErrorKind::StorageFull)]);
    fs::remove_file(sick).expect("removed");
    assert_eq!(write(8192), Ok(()));
}
