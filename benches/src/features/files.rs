//! Times the return of a deleted file from a snapshot and from a backup, and counts what the backup's mount fetches.
//!
//! The volume has data in nearly every GiB, so its manifest is as large as that of a full volume. The snapshot is taken
//! while the volume is mounted, so each mount replays a journal.

use std::{
    collections::HashMap,
    fs::{self, File},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context as _, ensure};
use rand::RngCore as _;
use rustix::{
    fs::{Advice, FallocateFlags, inotify},
    io::Errno,
};
use tidewater_launcher::{Cluster, ClusterSpec, isolate_mounts};
use tidewater_proto::rpc::Durability;

use super::tidewater;
use crate::table::{
    self,
    Column::{Left, Right},
    print_row,
};

const DIRECTORIES: usize = 32;
const FILES_PER_DIRECTORY: usize = 32;
const FILE_BYTES: usize = 256 << 10;
const WANTED: &str = "home/17/documents/23";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Size of the volume, in GiB
    #[arg(long, default_value_t = 1024, value_parser = clap::value_parser!(u64).range(8..=4096))]
    gib: u64,
    /// The file system
    #[arg(long, default_value = "ext4", value_parser = ["ext4", "xfs"])]
    fs_type: String,
    /// Measurements of each source
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    let cluster = Cluster::start(ClusterSpec { metas: 1, chunkservers: 1, ..Default::default() })?;
    isolate_mounts(cluster.directory()).context("mounting needs root")?;
    cluster.create_volume("v", args.gib << 30, 1, Durability::Flush)?;
    let format = ["volume", "mount", "v", "--format", "--fs-type", &args.fs_type];
    let live = Mounted::new(&cluster, &format, "live")?;
    fill(&live.directory, args.gib)?;
    let repository = cluster.directory().join("repository");
    let repo = format!("--repo={}", repository.display());
    tidewater(&cluster, &["snapshot", "create", "v@before"])?;
    tidewater(&cluster, &["backup", "create", "v@before", &repo])?;

    let columns = [
        Left("source"),
        Right("first file read, s"),
        Right("deleted to returned, s"),
        Right("objects fetched"),
        Right("MiB fetched"),
    ];
    println!("{}", table::header(&columns));
    let original = live.directory.join(WANTED);
    let expected = fs::read(&original)?;
    for command in [&["snapshot", "mount", "v@before"][..], &["backup", "mount", "v", &repo]] {
        for _ in 0..args.rounds {
            let fetches = Fetches::watch(&repository)?;
            fs::remove_file(&original)?;
            let began = Instant::now();
            let old = Mounted::new(&cluster, command, "old")?;
            let found = fs::read(old.directory.join(WANTED))?;
            let until_read = began.elapsed().as_secs_f64();
            fs::write(&original, &found)?;
            File::open(&original)?.sync_all()?;
            drop(old);
            let until_returned = began.elapsed().as_secs_f64();
            ensure!(found == expected, "the returned file differs");
            let sizes = fetches.sizes()?;
            let mib = sizes.iter().sum::<u64>() as f64 / f64::from(1 << 20);
            print_row![
                command[0],
                format!("{until_read:.2}"),
                format!("{until_returned:.2}"),
                sizes.len(),
                format!("{mib:.1}")
            ];
        }
    }
    println!(
        "\nFetches include the journal's replay. An object holds at most 1 MiB before compression."
    );
    println!("Targets: the first file within 10 s and 100 MiB, and its return within 60 s.");
    Ok(())
}

fn fill(root: &Path, gib: u64) -> anyhow::Result<()> {
    let mut data = vec![0; FILE_BYTES];
    for user in 0..DIRECTORIES {
        let directory = root.join(format!("home/{user}/documents"));
        fs::create_dir_all(&directory)?;
        for name in 0..FILES_PER_DIRECTORY {
            rand::rng().fill_bytes(&mut data);
            fs::write(directory.join(name.to_string()), &data)?;
        }
    }
    let filler = File::create(root.join("filler"))?;
    let filler_gib = gib * 9 / 10;
    rustix::fs::fallocate(&filler, FallocateFlags::empty(), 0, filler_gib << 30)?;
    for number in 0..filler_gib {
        filler.write_all_at(&data[..4096], number << 30)?;
    }
    Ok(rustix::fs::syncfs(filler)?)
}

/// Unmounts when dropped.
struct Mounted<'a> {
    cluster: &'a Cluster,
    directory: PathBuf,
}

impl<'a> Mounted<'a> {
    fn new(cluster: &'a Cluster, command: &[&str], name: &str) -> anyhow::Result<Self> {
        let directory = cluster.directory().join(name);
        tidewater(cluster, &[command, &[&directory.to_string_lossy()]].concat())?;
        Ok(Self { cluster, directory })
    }
}

impl Drop for Mounted<'_> {
    fn drop(&mut self) {
        let directory = self.directory.to_string_lossy();
        if let Err(error) = tidewater(self.cluster, &["volume", "unmount", &directory]) {
            eprintln!("{error:#}");
            drop(tidewater(self.cluster, &["volume", "unmount", "--force", &directory]));
        }
    }
}

/// Observes which of a repository's objects and manifests any process opens.
struct Fetches {
    events: OwnedFd,
    directories: HashMap<i32, PathBuf>,
}

impl Fetches {
    /// Also evicts the files from the page cache.
    fn watch(repository: &Path) -> anyhow::Result<Self> {
        let events = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        let mut directories = HashMap::new();
        let objects = fs::read_dir(repository.join("objects"))?.flatten().map(|found| found.path());
        for directory in objects.chain([repository.join("backups")]) {
            for file in fs::read_dir(&directory)? {
                rustix::fs::fadvise(File::open(file?.path())?, 0, None, Advice::DontNeed)?;
            }
            // The kernel would merge consecutive opens of one file without the closes between them.
            let wanted = inotify::WatchFlags::OPEN | inotify::WatchFlags::CLOSE_NOWRITE;
            directories.insert(inotify::add_watch(&events, &directory, wanted)?, directory);
        }
        Ok(Self { events, directories })
    }

    /// The stored size of the file of each fetch.
    fn sizes(self) -> anyhow::Result<Vec<u64>> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.events, &mut buffer);
        let mut sizes = Vec::new();
        loop {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Ok(sizes),
                event => event?,
            };
            let directory =
                self.directories.get(&event.wd()).context("too many fetches to count")?;
            if let Some(name) =
                event.file_name().filter(|_| event.events() == inotify::ReadFlags::OPEN)
            {
                sizes.push(directory.join(name.to_str()?).metadata()?.len());
            }
        }
    }
}
