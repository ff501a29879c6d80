//! Live restores whose job is absent, late, replaced or cancelled, and whose backup or metadata is damaged.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    fs,
    ops::Range,
    pin::{Pin, pin},
    time::Duration,
};

use bytes::Bytes;
use tidewater_backup::{Access, LiveBackup, Location, Lock, Repository};
use tidewater_cli::harness::{Daemon, ExportSpec, wait_until};
use tidewater_client::{
    BlockDeviceExt as _, Handover, Kind, Open, Volume,
    live::{Ended, Source, SourceError},
};
use tidewater_proto::rpc::{
    self, Durability, jobs_client::JobsClient, meta_client::MetaClient,
    snapshots_client::SnapshotsClient,
};
use tonic::{Code, transport::Channel};

use super::{MIB, SIZE, Site, VOLUME};
use crate::{
    markdown::root,
    on_tls::reran_on_tls,
    operations::section,
    shell::{Background, LIMIT},
    tool::{file, have},
};

pub(crate) const GUIDE: [&str; 2] = ["Starting a live restore", "Resuming"];
const CONFLICT: i32 = 4;

/// A site whose volume has been backed up, and the id of that backup.
fn backed_up() -> (Site, String) {
    let mut site = Site::with_volume();
    site.shell.set("TIDEWATER_BACKUP_REPO", "repository");
    let id = site.back_up();
    (site, id)
}

impl Site {
    fn back_up(&self) -> String {
        self.json(&format!("backup create {VOLUME}"), 0)["id"].as_str().expect("an id").to_owned()
    }

    fn repository(&self) -> Repository {
        let location = Location::new(&file(self.cluster.directory(), "repository"), None);
        self.cluster.block_on(Repository::open(&location, false)).expect("opens")
    }

    /// Begins a live restore of the newest backup of `original`, without a job.
    fn begin<'a>(&self, repository: &'a Repository, original: &str, name: &str) -> LiveBackup<'a> {
        self.cluster.block_on(async {
            let backup = repository.find(original).await.expect("found").backup;
            let size_bytes = backup.manifest.size_bytes;
            let source = LiveBackup::new(repository, "repository", backup);
            let name = name.to_owned();
            let volume =
                rpc::CreateVolumeRequest { name, size_bytes, replicas: 1, ..Default::default() };
            source.begin(self.cluster.control(), volume).await.expect("begun");
            source
        })
    }

    fn open(&self, name: &str, options: Open) -> Volume {
        self.cluster.block_on(self.cluster.control().volume(name).open(options)).expect("opens")
    }

    /// Asserts that a read of missing data waits, and then fails.
    fn assert_read_stalls(&self, name: &str, offset: usize) {
        let volume = self.open(name, Open::read_only().io_timeout(Duration::from_millis(500)));
        let read = self.cluster.block_on(volume.read_at(offset as u64, 4096));
        assert_eq!(read.map(|data| data.len()).map_err(|error| error.kind), Err(Kind::TimedOut));
        self.cluster.block_on(volume.close()).expect("closed");
    }

    fn refuses(&self, command: &str, code: i32, reason: &str) {
        let refusal = self.json(command, code).to_string();
        assert!(refusal.contains(reason), "{command}: {refusal}");
    }

    fn await_output(&self, command: &str, pattern: &str) {
        self.shell.await_code(&format!("({command} || true) | grep -E '{pattern}'"), 0);
    }

    fn await_exit(&self, job: &mut Background) -> Option<i32> {
        let exited = wait_until("the job to exit", LIMIT, || {
            job.status().ok_or_else(|| self.shell.printed())
        });
        exited.expect("exits").code()
    }

    /// Corrupts the object of a chunk that begins with random data, which is stored as it is.
    fn corrupt_chunk(&self, chunk: usize) {
        let groups = fs::read_dir(self.cluster.directory().join("repository/objects"));
        let groups = groups.expect("readable").flatten();
        let mut objects =
            groups.flat_map(|group| fs::read_dir(group.path()).expect("readable").flatten());
        let is_wanted = |object: &fs::DirEntry| {
            let stored = fs::read(object.path()).expect("readable");
            stored.windows(64).take(64).any(|start| start == &self.data[chunk * MIB..][..64])
        };
        fs::write(objects.find(is_wanted).expect("stored").path(), "corrupt").expect("written");
    }

    /// Runs the command of the systemd unit. Returns its exit code, and whether systemd would restart it.
    fn run_unit(&self, volume: &str, repository: &str) -> (i32, bool) {
        let unit = fs::read_to_string(root().join("packaging/systemd/tidewater-restore@.service"));
        let unit = unit.expect("shipped");
        let setting =
            |key: &str| unit.lines().find_map(|line| line.strip_prefix(key)).expect("set");
        let command = setting("ExecStart=/usr/bin/").replace("%I", volume);
        let code = self.shell.code_of(&format!("TIDEWATER_BACKUP_REPO={repository} {command}"));
        let code = code.expect("exits");
        let mut last = setting("RestartPreventExitStatus=").split(' ');
        (code, code != 0 && !last.any(|listed| listed.parse() == Ok(code)))
    }

    fn pins(&self) -> usize {
        let pins = fs::read_dir(self.cluster.directory().join("repository/live-restores"));
        pins.map_or(0, Iterator::count)
    }

    fn channel(&self) -> Channel {
        let address = format!("http://{}", self.cluster.endpoints()[0]);
        self.cluster
            .block_on(Channel::from_shared(address).expect("valid").connect())
            .expect("connects")
    }
}

/// Writes `len` bytes of 7, or discards them, in a volume and in its model.
async fn change(volume: &Volume, model: &mut [u8], offset: usize, len: usize, discards: bool) {
    let start = offset as u64;
    let changed = if discards {
        volume.discard(start..start + len as u64).await
    } else {
        volume.write_at(start, vec![7; len]).await
    };
    changed.expect("changed");
    model[offset..offset + len].fill(if discards { 0 } else { 7 });
}

#[test]
fn a_volume_without_a_job_keeps_its_writes_and_its_backup_and_never_reads_zeroes() {
    if !have(&["bash"]) {
        return;
    }
    let (mut site, id) = backed_up();
    let mut model = site.data.clone();
    let repository = site.repository();
    site.begin(&repository, VOLUME, "copy");

    site.assert_read_stalls("copy", 6 * MIB);
    let volume = site.open("copy", Open::exclusive());
    site.cluster.block_on(async {
        let runs = volume.extents(0..SIZE as u64).await.expect("mapped");
        assert!(runs.iter().all(|run| run.data), "missing data is reported as a hole: {runs:?}");
        // Neither segment is placed yet.
        change(&volume, &mut model, 8 * MIB, MIB + 8192, true).await;
        change(&volume, &mut model, 6 * MIB + 4096, 4096, false).await;
        assert_eq!(volume.read_at(6 * MIB as u64 + 4096, 4096).await.expect("read"), vec![7; 4096]);
        let runs = volume.extents(6 * MIB as u64..8 * MIB as u64).await.expect("mapped");
        assert!(runs.iter().all(|run| run.data), "{runs:?}");
    });
    site.assert_read_stalls("copy", 6 * MIB);
    assert_only_the_job_is_obeyed(&site);
    site.cluster.block_on(volume.close()).expect("closed");
    for command in ["snapshot create copy@s", "backup create copy", "volume flatten copy"] {
        site.refuses(command, CONFLICT, "live restore");
    }

    site.write(VOLUME, 0, 4096);
    let newer = site.back_up();
    site.refuses(&format!("backup restore --resume copy {newer}"), CONFLICT, "other contents");
    site.json(&format!("backup prune --yes --break-locks --backup {id}"), 0);
    assert_eq!(site.count("backup list"), 2, "a prune removed the backup of a live restore");
    site.await_output("tidewater health", "RESTORE_STALLED.*backup restore --resume copy");
    site.assert_read_stalls("copy", 7 * MIB);

    assert_eq!(site.run_unit("copy", "unmounted"), (1, true));
    // An enabled unit also starts after the restore has finished.
    for repository in ["repository", "repository", "unmounted"] {
        assert_eq!(site.run_unit("copy", repository), (0, false));
    }
    site.assert_content("copy", &model);
    assert_eq!((site.pins(), site.count("job list")), (0, 0));
    site.json("snapshot create copy@s", 0);
    site.shell.await_code("(tidewater health || true) | grep RESTORE_STALLED", 1);
}

/// Acts as a writer of the volume `copy`, and as a client of release 0.4.0.
fn assert_only_the_job_is_obeyed(site: &Site) {
    let channel = site.channel();
    site.cluster.block_on(async {
        let control = site.cluster.control();
        let get = || control.get_volume(rpc::GetVolumeRequest { name: "copy".to_owned() });
        let row = get().await.expect("exists");
        let session = row.attachments[0].session;
        let own = rpc::AttachmentRequest { session };
        let flatten = SnapshotsClient::new(channel.clone()).finish_flatten(own).await;
        assert!(flatten.expect_err("refused").message().contains("live restore"));
        let mut jobs = JobsClient::new(channel.clone());
        let finish =
            rpc::LiveJobReport { volume: row.id, session, is_complete: true, ..Default::default() };
        let status = jobs.report_live_restore(finish).await.expect("answered").into_inner();
        assert_eq!(status.state(), rpc::LiveJobState::Paused);
        assert_eq!(jobs.take_demands(own).await.expect_err("refused").code(), Code::NotFound);
        let answer = rpc::DemandAnswer { session, chunk: 6, is_damaged: true };
        assert_eq!(jobs.answer_demand(answer).await.expect_err("refused").code(), Code::NotFound);
        for (session, chunk, code) in
            [(session + 999, 0, Code::NotFound), (session, 25, Code::InvalidArgument)]
        {
            let refusal = jobs.want_chunk(rpc::WantChunkRequest { session, chunk }).await;
            assert_eq!(refusal.expect_err("refused").code(), code);
        }
        let volume = "copy".to_owned();
        let older = rpc::AttachRequest {
            volume,
            reads_snapshots: true,
            take_over: true,
            ..Default::default()
        };
        let refusal = MetaClient::new(channel.clone()).attach(older).await.expect_err("refused");
        assert!(refusal.message().contains("older than release 0.5.0"), "{refusal}");
        let row = get().await.expect("exists");
        assert!(row.restore.is_some() && row.attachments[0].session == session);
    });
}

#[test]
fn a_handover_proceeds_without_its_snapshot_and_a_policy_reports_its_gap() {
    if !have(&["bash"]) {
        return;
    }
    let (site, _) = backed_up();
    let mut model = site.data.clone();
    let repository = site.repository();
    site.begin(&repository, VOLUME, "copy");
    site.json("policy create often --prefix copy --every 1s --keep-last 1", 0);

    let options = || Open::exclusive().accepting_handover().io_timeout(LIMIT);
    let source = site.open("copy", options());
    site.cluster.block_on(change(&source, &mut model, 6 * MIB, 4096, false));
    let handover = Handover::to_this_host();
    let announce = site.cluster.control().announce_handover("copy", &handover);
    site.cluster.block_on(announce).expect("announced");
    let destination = site.open("copy", options());
    site.cluster.block_on(async {
        // The destination's first write completes the handover.
        change(&destination, &mut model, 8 * MIB, 4096, false).await;
        source.write_at(0, vec![9; 4096]).await.expect_err("INV-HANDOVER");
    });
    site.await_output("tidewater health", "POLICY_MISSED +warning +copy.*live restore");
    assert_eq!(site.count("snapshot list copy"), 0);

    // The destination gets missing data, and the policy begins when the restore has finished.
    let mut job = site.shell.start("tidewater backup restore --resume copy");
    let found = site.cluster.block_on(destination.read_at(0, SIZE as u32)).expect("read");
    assert!(found == model, "the destination reads other data");
    assert_eq!(site.await_exit(&mut job), Some(0));
    site.await_output("tidewater snapshot list copy", "auto-often");
}

/// Reads each chunk at once, but delivers those in `held` only when they are removed from it.
struct Slow<'a> {
    backup: LiveBackup<'a>,
    held: RefCell<BTreeSet<u64>>,
    waiting: Cell<usize>,
}

impl Source for Slow<'_> {
    fn describe(&self) -> rpc::LiveSource {
        self.backup.describe()
    }

    async fn data_chunks(&self, chunks: Range<u64>) -> Result<Vec<u64>, SourceError> {
        self.backup.data_chunks(chunks).await
    }

    async fn read_chunk(&self, chunk: u64) -> Result<Option<Bytes>, SourceError> {
        let data = self.backup.read_chunk(chunk).await;
        self.waiting.update(|count| count + 1);
        until(|| !self.held.borrow().contains(&chunk)).await;
        self.waiting.update(|count| count - 1);
        data
    }
}

async fn until(condition: impl Fn() -> bool) {
    while !condition() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Runs `work` while a job runs. Between two calls, the job is suspended.
fn beside<T>(
    site: &Site,
    job: Pin<&mut impl Future<Output: std::fmt::Debug>>,
    work: impl Future<Output = T>,
) -> T {
    site.cluster.block_on(async {
        tokio::select! {
            done = tokio::time::timeout(LIMIT, work) => done.expect("in time"),
            ended = job => panic!("the job ended: {ended:?}"),
        }
    })
}

#[test]
fn a_late_copy_never_replaces_a_write_a_discard_or_a_finished_restore() {
    if !have(&["bash"]) {
        return;
    }
    let (site, _) = backed_up();
    let mut model = site.data.clone();
    let repository = site.repository();
    let backup = site.begin(&repository, VOLUME, "copy");
    let source = Slow { backup, held: RefCell::new((6..10).collect()), waiting: Cell::new(0) };
    let mut job = pin!(site.cluster.control().run_live_restore("copy", &source, drop));
    let volume = site.open("copy", Open::exclusive());
    beside(&site, job.as_mut(), async {
        until(|| source.waiting.get() == 4).await;
        change(&volume, &mut model, 6 * MIB + 8192, 4096, false).await;
        change(&volume, &mut model, 7 * MIB, MIB, true).await;
        change(&volume, &mut model, 8 * MIB + 4096, 4096, true).await;
        // These need the job, although the backup has no data there.
        change(&volume, &mut model, 17 * MIB + 512, 512, false).await;
        assert_eq!(volume.read_at(2 * MIB as u64, 4096).await.expect("read"), vec![0; 4096]);
        source.held.replace([9].into());
        change(&volume, &mut model, 8 * MIB + 512, 512, false).await;
        until(|| source.waiting.get() == 1).await;
        let found = volume.read_at(0, 9 * MIB as u32).await.expect("read");
        assert!(found == model[..9 * MIB], "a late copy won");
    });

    site.json("backup restore --resume copy", 0);
    site.cluster.block_on(change(&volume, &mut model, 9 * MIB, MIB, true));
    source.held.borrow_mut().clear();
    assert_eq!(site.cluster.block_on(job).expect("ends"), Ended::Finished);
    let found = site.cluster.block_on(volume.read_at(0, SIZE as u32)).expect("read");
    assert!(found == model, "the session that began during the restore reads other data");
    site.assert_content("copy", &model);
}

#[test]
fn a_damaged_chunk_fails_only_its_reads_and_jobs_are_paused_replaced_and_abandoned() {
    if !have(&["bash"]) {
        return;
    }
    let (site, id) = backed_up();
    let mut model = site.data.clone();
    // The volume ends within the second of these chunks.
    for chunk in [7, SIZE / MIB] {
        site.corrupt_chunk(chunk);
    }

    let mut first =
        site.shell.start(&format!("tidewater backup restore --live {id} copy >first 2>&1"));
    let mut other = site.shell.start(&format!("tidewater backup restore --live {id} other >other"));
    site.await_output("cat first", "bytes 7340032-8388607 are damaged");
    site.await_output("cat first", "bytes 25165824-25169919 are damaged");
    site.await_output("tidewater health", "RESTORE_STALLED +error +copy.*7340032-8388607");
    let volume = site.open("copy", Open::exclusive());
    site.cluster.block_on(async {
        assert_eq!(
            volume.read_at(7 * MIB as u64, 512).await.expect_err("damaged").kind,
            Kind::Corrupt
        );
        let rest = volume.read_at(8 * MIB as u64, 2 * MIB as u32).await.expect("read");
        assert!(rest == model[8 * MIB..10 * MIB]);
    });

    site.shell
        .run("tidewater job cancel --yes \"$(tidewater job list | awk '/ copy /{print $1}')\"");
    assert_eq!(site.await_exit(&mut first), Some(CONFLICT));
    site.await_output("tidewater job list", "copy +paused");
    let mut second = site.shell.start("tidewater backup restore --resume copy >second");
    site.await_output("cat second", &id);
    let mut third = site.shell.start("tidewater backup restore --resume copy");
    assert_eq!(site.await_exit(&mut second), Some(0));
    site.cluster.block_on(change(&volume, &mut model, 7 * MIB, MIB, false));
    site.cluster.block_on(change(&volume, &mut model, SIZE - 4096, 4096, false));
    assert_eq!(site.await_exit(&mut third), Some(0));
    site.assert_content("copy", &model);

    // The volume needs its backup for as long as it can return from the trash.
    site.await_output("cat other", &id);
    let row = site.cluster.control().get_volume(rpc::GetVolumeRequest { name: "other".to_owned() });
    let row = site.cluster.block_on(row).expect("exists");
    site.shell.run("tidewater volume delete other --yes");
    assert_eq!(site.await_exit(&mut other), Some(3));
    for repository in ["repository", "unmounted"] {
        assert_eq!(site.run_unit("other", repository), (3, false));
    }
    let prune = format!("backup prune --yes --backup {id}");
    site.json(&prune, 0);
    assert_eq!((site.count("backup list"), site.pins()), (1, 1));
    let purge = site.cluster.control().purge_volume(rpc::PurgeVolumeRequest { id: row.id });
    site.cluster.block_on(purge).expect("purged");
    site.json(&prune, 0);
    assert_eq!((site.count("backup list"), site.pins()), (0, 0));
}

#[test]
fn a_live_restore_is_refused_unless_it_can_protect_its_backup() {
    if !have(&["bash"]) {
        return;
    }
    let (site, id) = backed_up();
    let restore = format!("backup restore --live {id} copy");
    let repository = site.repository();
    let during_prune = Lock::hold(&repository, Access::Prune, false, async |_| {
        site.refuses(&restore, CONFLICT, "prune");
        Ok::<_, tidewater_backup::Error>(())
    });
    site.cluster.block_on(during_prune).expect("locked");
    fs::write(site.cluster.directory().join("repository/live-restores"), "").expect("written");
    site.refuses(&restore, 1, "must write to the repository");
    assert_eq!(site.count("volume list"), 1);
}

#[test]
fn restored_metadata_keeps_the_link_and_rebuilt_metadata_waits_for_a_resume() {
    if !have(&["bash"]) {
        return;
    }
    let (mut site, id) = backed_up();
    let mut model = site.data.clone();
    let repository = site.repository();
    site.begin(&repository, VOLUME, "copy");
    site.begin(&repository, VOLUME, "done");
    let volume = site.open("copy", Open::exclusive());
    site.cluster.block_on(change(&volume, &mut model, 6 * MIB, 4096, false));
    site.cluster.block_on(volume.close()).expect("closed");
    site.shell.run("tidewater cluster backup older");
    site.json("backup restore --resume done", 0);
    site.write(VOLUME, 0, 4096);
    let newer = site.back_up();
    site.cluster.kill_all().expect("killed");

    let server = Daemon::Chunkserver(0);
    let restore_metadata = |site: &mut Site, number: u64, backup: &str| {
        let address = &site.cluster.endpoints()[0];
        let node = format!("--id {number} --data-dir m{number} --listen {address}");
        site.shell.run(&format!("tidewater meta restore --backup {backup} --servers 1 {node}"));
        let meta = site.shell.start(&format!("tidewater meta run {node}"));
        site.cluster.launch(server).expect("started");
        meta
    };
    let meta = restore_metadata(&mut site, 11, "older");
    site.await_output("tidewater job list", "copy +paused");
    site.await_output("tidewater event list", "done.*finished");
    site.assert_read_stalls("copy", 7 * MIB);
    drop(meta);
    site.cluster.kill(server).expect("killed");

    site.shell.run(&format!("tidewater debug rebuild-table --out rebuilt {server}"));
    let _meta = restore_metadata(&mut site, 12, "rebuilt");
    site.await_output(
        "tidewater health",
        "RESTORE_STALLED +error +recovered-v2.*has lost the source",
    );
    site.assert_read_stalls("recovered-v2", 7 * MIB);
    site.refuses("backup restore --resume recovered-v2", 2, "lost the record");
    site.refuses(
        &format!("backup restore --resume recovered-v2 {newer}"),
        CONFLICT,
        "other contents",
    );
    // Only the first segment was placed, so the rebuilt volume is too short until now.
    site.json(&format!("backup restore --resume recovered-v2 {id}"), 0);
    site.assert_content("recovered-v2", &model);
}

#[test]
fn a_group_with_an_encrypted_and_a_sparse_volume_is_restored_live() {
    if !have(&["bash", "nbdcopy"]) {
        return;
    }
    let (mut site, _) = backed_up();
    site.shell.run("head -c 32 /dev/urandom | base64 >key; head -c 3M /dev/urandom >image; truncate -s 12M image");
    site.shell.run("tidewater volume import image secret --replicas 1 --key-file key");
    site.cluster.create_volume("sparse", 2 << 30, 1, Durability::Flush).expect("created");
    site.write("sparse", MIB, 4096);
    site.json("backup create secret sparse", 0);
    assert_eq!(site.count("backup restore --live --group secret '{}-copy'"), 2);
    site.shell.run("tidewater volume export secret-copy plain --key-file key; cmp image plain");

    // Where the backup has no index, the volume needs no job.
    let repository = site.repository();
    site.begin(&repository, "sparse", "idle");
    let volume = site.open("idle", Open::exclusive());
    site.cluster.block_on(async {
        let runs = volume.extents(1 << 30..2 << 30).await.expect("mapped");
        assert!(runs.iter().all(|run| !run.data), "{runs:?}");
        volume.write_at((1 << 30) + 512, vec![7; 512]).await.expect("written");
        let found = volume.read_at(1 << 30, 2 * MIB as u32).await.expect("read");
        assert!(found == [vec![0; 512], vec![7; 512], vec![0; 2 * MIB - 1024]].concat());
    });

    // nbdcopy skips the ranges that the gateway reports as holes. The job starts only after it has asked.
    site.begin(&repository, VOLUME, "served");
    let gateway = site.cluster.add_gateway(&[ExportSpec::exclusive("served")]).expect("started");
    let uri = site.cluster.nbd_uri(gateway, "served");
    let mut copy = site.shell.start(&format!("nbdcopy --connections=1 '{uri}' served"));
    site.shell.await_code("test -e served", 0);
    site.json("backup restore --resume served", 0);
    assert_eq!(site.await_exit(&mut copy), Some(0));
    site.shell.run(&format!("tidewater volume export {VOLUME} original; cmp original served"));
}

#[test]
fn the_live_restore_guide_runs() {
    if reran_on_tls() || !have(&["bash"]) {
        return;
    }
    let (site, _) = backed_up();
    for command in GUIDE.into_iter().flat_map(section) {
        site.shell.run(&command.replace("/mnt/backups", "repository"));
    }
    crate::transcript::assert_current(&GUIDE, &site.shell.printed());
    site.assert_content("prod/db-01-restored", &site.data);
}
