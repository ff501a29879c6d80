//! Random writes, discards and reads match a model while the job, the chunkservers and the meta leader are killed.

use std::{
    fs,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use rand::{Rng as _, RngCore as _, SeedableRng as _, rngs::StdRng};
use tidewater_cli::harness::{ClusterSpec, Daemon, wait_until};
use tidewater_client::{
    Open, Volume,
    blocking::Disk,
    keys::{Secret, SecretKind},
};
use tidewater_proto::testing;

use super::{MIB, Site};
use crate::shell::{Background, LIMIT};

const SEGMENT_BYTES: u64 = 8 * MIB;
const SECTOR_BYTES: usize = 512;
const KEY: &str = "restored-key-0123456789abcdefghijklmn";
/// Each has a part of the volume to itself. The parts end within chunks, so that neighbours race for those.
const WORKERS: usize = 7;
/// Keeps the workers from overwriting the whole volume before the job reaches it.
const WORKER_PAUSE: Duration = Duration::from_millis(30);

#[derive(Clone, Copy)]
struct Scale {
    size_bytes: u64,
    bytes_per_second: u64,
    /// Only kills during an unfinished restore count.
    kills: usize,
}

#[test]
fn io_matches_a_model_through_a_kill_of_the_job_a_server_and_the_leader() {
    run(Scale { size_bytes: 32 * MIB, bytes_per_second: 4 * MIB, kills: 3 }, &[false, true]);
}

const LONG: Scale = Scale { size_bytes: 128 * MIB, bytes_per_second: 6 * MIB, kills: 200 };

#[test]
#[ignore = "takes about ten minutes; `make jepsen` runs it"]
fn io_matches_a_model_through_200_kills() {
    run(LONG, &[false]);
}

#[test]
#[ignore = "takes about ten minutes; `make jepsen` runs it"]
fn encrypted_io_matches_a_model_through_200_kills() {
    run(LONG, &[true]);
}

fn run(scale: Scale, encryptions: &[bool]) {
    let spec =
        ClusterSpec { chunkservers: 3, segment_bytes: SEGMENT_BYTES, ..ClusterSpec::for_tests() };
    let Some(mut site) = Site::start(spec) else { return };
    let mut random = StdRng::seed_from_u64(testing::seed());
    fs::write(site.cluster.directory().join("key"), KEY).unwrap();
    for &is_encrypted in encryptions {
        let (original, flag) =
            if is_encrypted { ("secret", "--key-file key") } else { ("plain", "") };
        let contents = contents(scale.size_bytes, &mut random);
        fs::write(site.cluster.directory().join("image"), &contents).unwrap();
        site.shell.run(&format!(
            "tidewater volume import image {original} --format raw --timeout 2m {flag}"
        ));
        site.shell.run(&format!("tidewater backup create {original} $REPO"));
        let mut options = Open::exclusive();
        if is_encrypted {
            options = options.secret(Secret::new(SecretKind::KeyFile, KEY.as_bytes()).unwrap());
        }
        let mut killer = Killer { site: &mut site, random: &mut random, kills: 0, scale };
        for round in 0.. {
            killer.restore(
                original,
                &format!("{original}-{round}"),
                options.clone(),
                contents.clone(),
            );
            eprintln!("{original}: {} kills in {} restores", killer.kills, round + 1);
            if killer.kills == scale.kills {
                break;
            }
        }
    }
}

/// Random data, except that the second segment, and every fifth chunk, is a hole.
fn contents(size_bytes: u64, random: &mut StdRng) -> Vec<u8> {
    let mut contents = vec![0; size_bytes as usize];
    for (number, chunk) in (0..).zip(contents.chunks_mut(MIB as usize)) {
        if number * MIB / SEGMENT_BYTES != 1 && number % 5 != 4 {
            random.fill_bytes(chunk);
        }
    }
    contents
}

struct Killer<'a> {
    site: &'a mut Site,
    random: &'a mut StdRng,
    scale: Scale,
    kills: usize,
}

/// Stops the workers also if the killer panics.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Killer<'_> {
    /// Runs one restore to its end under load and kills, and then compares the whole volume with the model.
    fn restore(&mut self, original: &str, volume: &str, options: Open, mut model: Vec<u8>) {
        self.site.limit_rate(self.scale.bytes_per_second);
        let mut job = self.site.restore(original, volume);
        let handle = self.site.open(volume, options.clone());
        let is_stopped = AtomicBool::new(false);
        let part_bytes = (model.len() / WORKERS).next_multiple_of(4096);
        thread::scope(|scope| {
            let _stop = StopOnDrop(&is_stopped);
            for (index, model) in model.chunks_mut(part_bytes).enumerate() {
                let disk = Disk::new(handle.clone()).unwrap();
                let random = StdRng::seed_from_u64(self.random.random());
                let mut worker = Worker { disk, start: (index * part_bytes) as u64, model, random };
                let is_stopped = &is_stopped;
                scope.spawn(move || {
                    while !is_stopped.load(Ordering::Relaxed) {
                        worker.step();
                        thread::sleep(WORKER_PAUSE);
                    }
                });
            }
            while self.kills < self.scale.kills {
                thread::sleep(Duration::from_millis(self.random.random_range(0..1_000)));
                let has_exited = job.status().is_some();
                if !self.site.is_restoring(volume) {
                    break;
                }
                assert!(!has_exited, "the job has exited early: {}", self.site.shell.printed());
                self.kill(volume, &mut job);
            }
            self.site.finish(volume, job);
        });
        self.site.cluster.block_on(handle.close()).unwrap();

        // A new session knows nothing of the restore.
        let disk = Disk::new(self.site.open(volume, options)).unwrap();
        for (offset, expected) in (0..).step_by(MIB as usize).zip(model.chunks(MIB as usize)) {
            assert_holds(&disk, offset, expected);
        }
        disk.close().unwrap();
        let purge = || self.site.cluster.purge_volume(volume).map_err(|error| error.to_string());
        wait_until("the attachments of killed jobs to expire", LIMIT, purge).unwrap();
    }

    /// Kills and restarts the job, a chunkserver or the leader, in turn.
    fn kill(&mut self, volume: &str, job: &mut Background) {
        let Site { cluster, shell, .. } = &mut *self.site;
        let downtime = Duration::from_millis(self.random.random_range(0..500));
        self.kills += 1;
        let daemon = match self.kills % 3 {
            0 => Daemon::Chunkserver(self.random.random_range(0..3)),
            1 => cluster.await_leader().unwrap(),
            _ => {
                job.kill();
                thread::sleep(downtime);
                *job = shell.start(&format!("tidewater backup restore --resume {volume} $REPO"));
                return;
            }
        };
        cluster.kill(daemon).unwrap();
        thread::sleep(downtime);
        cluster.restart(daemon).unwrap();
    }
}

struct Worker<'a> {
    disk: Disk<Volume>,
    /// The offset in the volume of the part that `model` holds.
    start: u64,
    model: &'a mut [u8],
    random: StdRng,
}

impl Worker<'_> {
    /// Runs one operation. None may fail, because every fault is repaired long before the timeout.
    fn step(&mut self) {
        let sectors_max = [1, 8, 24, 256, 256, 4_096][self.random.random_range(0..6)];
        let first = self.random.random_range(0..self.model.len() / SECTOR_BYTES) * SECTOR_BYTES;
        let len = self.random.random_range(1..=sectors_max) * SECTOR_BYTES;
        let last = self.model.len().min(first + len);
        let model = &mut self.model[first..last];
        let range = self.start + first as u64..self.start + last as u64;
        match self.random.random_range(0..10) {
            0..3 => {
                self.random.fill_bytes(model);
                self.disk.write_at(range.start, model.to_vec()).unwrap();
            }
            3 => {
                model.fill(0);
                self.disk.discard(range).unwrap();
            }
            4 => {
                model.fill(0);
                self.disk.write_zeroes(range).unwrap();
            }
            5 => {
                let mut rest = &*model;
                for run in self.disk.extents(range.clone()).unwrap() {
                    let covered;
                    (covered, rest) = rest.split_at(run.len as usize);
                    assert!(
                        run.data || covered.iter().all(|&byte| byte == 0),
                        "data in {range:?} is listed as a hole"
                    );
                }
            }
            _ => assert_holds(&self.disk, range.start, model),
        }
    }
}

fn assert_holds(disk: &Disk<Volume>, offset: u64, expected: &[u8]) {
    let found = disk.read_at(offset, expected.len() as u32).unwrap();
    assert_eq!(found.len(), expected.len());
    let mut sectors = found.chunks(SECTOR_BYTES).zip(expected.chunks(SECTOR_BYTES)).enumerate();
    if let Some((sector, (found, expected))) =
        sectors.find(|(_, (found, expected))| found != expected)
    {
        let offset = offset + (sector * SECTOR_BYTES) as u64;
        panic!("offset {offset} holds {:?}.. instead of {:?}..", &found[..8], &expected[..8]);
    }
}
