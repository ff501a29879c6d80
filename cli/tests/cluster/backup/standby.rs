//! Two clusters that share a repository: standbys, the loss of a site, and the return.

mod mishaps;
mod model;
mod promotion;

use std::ops::Range;

use rand::{RngCore as _, SeedableRng as _, rngs::StdRng};
use serde_json::Value;
use tidewater_cli::harness::Daemon;
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, Open};
use tidewater_proto::rpc::Durability;

use super::{MIB, SIZE, Site, VOLUME};
use crate::{
    golden,
    on_tls::reran_on_tls,
    operations::{STANDBY_SECTIONS, section},
    s3,
    shell::Background,
    small_disk::SmallDisk,
    tool::{file, have},
};

const LOG: &str = "prod/wal-01";
const GROUP: [&str; 2] = [VOLUME, LOG];
const BACK_UP: &str = "backup create prod/db-01 prod/wal-01";

/// The first site has the group's volumes.
fn sites() -> (Site, Site) {
    let mut a = Site::with_volume();
    let mut b = Site::start(16 << 20);
    a.cluster.create_volume(LOG, SIZE as u64, 1, Durability::Flush).expect("created");
    a.fill(LOG, 0..2 * MIB, 100);
    let repository = file(a.cluster.directory(), "repository");
    for site in [&mut a, &mut b] {
        site.shell.set("TIDEWATER_BACKUP_REPO", &repository);
    }
    (a, b)
}

/// The second site has standbys of the group.
fn following() -> (Site, Site) {
    let (a, b) = sites();
    a.json(BACK_UP, 0);
    golden::pin("standby", "standby create", &b.json(&format!("standby create {VOLUME}"), 0));
    (a, b)
}

fn total_mib(list: &Value, field: &str) -> usize {
    let items = list["items"].as_array().expect("a list");
    items.iter().map(|item| item[field].as_u64().expect("a number") as usize).sum::<usize>() / MIB
}

impl Site {
    /// Writes random data, or zeroes for the seed 0.
    fn fill(&self, volume: &str, range: Range<usize>, seed: u64) {
        let mut data = vec![0; range.len()];
        if seed != 0 {
            StdRng::seed_from_u64(seed).fill_bytes(&mut data);
        }
        self.cluster.block_on(async {
            let volume =
                self.cluster.control().volume(volume).open(Open::exclusive()).await.expect("opens");
            volume.write_at(range.start as u64, data).await.expect("written");
            volume.flush().await.expect("flushed");
            volume.close().await.expect("closed");
        });
    }

    fn read(&self, volume: &str) -> Vec<u8> {
        self.cluster.block_on(async {
            let volume =
                self.cluster.control().volume(volume).open(Open::read_only()).await.expect("opens");
            let data = volume.read_at(0, volume.info().size_bytes as u32).await.expect("read");
            volume.close().await.expect("closed");
            data.to_vec()
        })
    }

    fn group(&self) -> [Vec<u8>; 2] {
        GROUP.map(|volume| self.read(volume))
    }

    #[track_caller]
    fn assert_holds(&self, expected: &[Vec<u8>; 2]) {
        assert!(self.group() == *expected, "the group differs\n{}", self.shell.printed());
    }

    fn assert_read_only(&self) {
        for volume in GROUP {
            let open =
                async { self.cluster.control().volume(volume).open(Open::exclusive()).await };
            let error =
                self.cluster.block_on(open).map(drop).expect_err("a standby has no writers");
            assert!(format!("{error:?}").contains("standby"), "{error:?}");
        }
    }

    #[track_caller]
    fn assert_refuses(&self, command: &str, code: i32, reason: &str) {
        let refusal = self.json(command, code).to_string();
        assert!(refusal.contains(reason), "{command}: {refusal}");
    }

    fn fetched_mib(&self, command: &str) -> usize {
        total_mib(&self.json(command, 0), "fetchedBytes")
    }

    /// Starts an update, and stalls it at the newest backup's short last chunk by replacing that with a pipe. Returns the
    /// update, and the process that sends the chunk once the file `resume` exists.
    fn stalled_update(&self) -> [Background; 2] {
        self.shell.run(
            "rm -f stalled; ls -t $(find $TIDEWATER_BACKUP_REPO/objects -type f -size +4096c -size -4200c) | sed -n 1p >path
             mv $(<path) chunk; mkfifo $(<path)",
        );
        let sender = "bash -c 'exec >$(<path); rm $(<path); cp chunk $(<path); touch stalled
                      until test -e resume; do sleep 0.05; done; cat chunk'";
        let running =
            ["tidewater standby update 2>update.err", sender].map(|text| self.shell.start(text));
        self.shell.await_code("test -e stalled", 0);
        running
    }
}

#[test]
fn the_guide_survives_the_loss_of_a_site_and_returns() {
    if reran_on_tls() {
        return;
    }
    let Some(weed) = s3::binary().filter(|_| have(&["bash", "openssl"])) else { return };
    let (mut a, mut b) = sites();
    let directory = a.cluster.directory().to_owned();
    let (_server, port) = s3::start(&weed, &mut a.shell, &directory);
    s3::connect(&mut b.shell, port, s3::READER);
    let [prepare, drill, fail_over, go_back, conflict] = STANDBY_SECTIONS;
    let ours = |text: &str| text.replace("/etc/tidewater", directory.to_str().expect("UTF-8"));
    for site in [&mut a, &mut b] {
        site.shell.set("TIDEWATER_BACKUP_REPO", "s3://backups/prod");
        site.shell.set("TIDEWATER_BACKUP_KEY_FILE", ours("/etc/tidewater/backup.key"));
    }
    let run = |a: &Site, b: &Site, commands: &[String]| {
        for text in commands {
            let site = if text.ends_with("# site B") { b } else { a };
            site.shell.run(&ours(text));
        }
    };

    run(&a, &b, &section(prepare));
    b.assert_holds(&a.group());
    b.assert_read_only();
    b.assert_refuses("backup prune", 1, "403");
    assert_eq!(b.shell.code_of("TIDEWATER_BACKUP_KEY_FILE= tidewater standby update"), Some(2));
    run(&a, &b, &section(drill));

    a.fill(VOLUME, 0..512, 1);
    a.json(BACK_UP, 0);
    let last = a.group();
    a.cluster.kill_all().expect("killed");
    let commands = section(fail_over);
    let (promotion, first_backup) = commands.split_at(commands.len() - 1);
    run(&a, &b, promotion);
    b.assert_holds(&last);
    b.fill(LOG, MIB..4 * MIB, 2);
    s3::connect(&mut b.shell, port, s3::WRITER);
    run(&a, &b, first_backup);

    a.cluster.start_all().expect("started");
    b.fill(VOLUME, 9 * MIB..10 * MIB, 3);
    let latest = b.group();
    run(&a, &b, &section(go_back));
    a.assert_holds(&latest);
    b.assert_read_only();

    // A second failover, during which the first site continues to write and to back up.
    a.fill(VOLUME, 0..512, 4);
    b.json("standby promote --prefix prod/", 0);
    a.json(BACK_UP, 0);
    b.assert_refuses("standby update --prefix prod/", 4, "former source");
    b.assert_holds(&latest);
    b.fill(VOLUME, MIB..2 * MIB, 5);
    b.json(BACK_UP, 0);
    b.assert_refuses("standby update", 4, "former source");
    let lost = a.group();
    let commands = section(conflict);
    assert_eq!(a.shell.code_of(&commands[0]), Some(4), "{}", a.shell.printed());
    assert_eq!(a.count("standby list"), 0, "part of the group was demoted");
    run(&a, &b, &commands[1..]);
    a.assert_holds(&b.group());
    a.json(
        &format!("snapshot clone $(tidewater snapshot list {VOLUME} -o name | grep diverged) lost"),
        0,
    );
    assert!(a.read("lost") == lost[0]);
    b.json(BACK_UP, 0);
    assert_eq!(b.count("standby update --prefix prod/"), 0);
    crate::transcript::assert_current(&STANDBY_SECTIONS, &(a.shell.printed() + &b.shell.printed()));
}

#[test]
fn a_failback_transfers_only_changes_and_either_site_can_be_chosen() {
    if !have(&["bash"]) {
        return;
    }
    let (a, b) = following();
    let demote = "standby demote --prefix prod/";
    golden::pin("standby", "standby list", &b.json("standby list", 0));
    golden::pin("standby", "standby promote", &b.json(&format!("standby promote {LOG}"), 0));
    a.assert_refuses(demote, 3, "no other cluster");
    b.fill(VOLUME, 6 * MIB..7 * MIB, 1);
    let common = a.json("backup list", 0);
    assert_eq!(total_mib(&b.json(BACK_UP, 0), "addedBytes"), 1);
    b.assert_refuses(&format!("{demote} --discard-local"), 4, "no backup since");
    let unchanged = a.json(BACK_UP, 0);
    a.assert_refuses("standby update --prefix prod/", 4, "promoted in another cluster");
    assert_eq!(b.count("standby update"), 0, "the former source is unchanged");
    b.assert_refuses(demote, 4, "no changes");
    for backup in
        [common, unchanged].iter().flat_map(|list| list["items"].as_array().expect("a list"))
    {
        a.json(&format!("backup prune --yes --backup {}", backup["id"]), 0);
    }
    a.assert_refuses(&format!("standby demote {LOG}"), 4, "as a group");
    let demoted = a.json(demote, 0);
    golden::pin("standby", "standby demote", &demoted);
    assert_eq!((total_mib(&demoted, "fetchedBytes"), a.count(demote)), (1, 0));
    a.assert_holds(&b.group());

    // This time the promoted side loses, although it has grown. A snapshot limits the other side's comparison.
    b.json(&format!("snapshot create {VOLUME}@base {LOG}@base"), 0);
    b.json(&format!("backup create {VOLUME}@base {LOG}@base"), 0);
    a.json("standby promote --prefix prod/", 0);
    a.json(&format!("volume resize {LOG} 26MiB"), 0);
    a.fill(LOG, 23 * MIB..26 * MIB, 2);
    a.json(BACK_UP, 0);
    b.fill(VOLUME, 0..512, 3);
    b.assert_refuses("standby update", 4, "later in another cluster");
    b.assert_refuses(demote, 4, "both sites");
    b.json(BACK_UP, 0);
    a.assert_refuses(demote, 4, "both sites");
    a.shell.run("mv repository/objects hidden");
    a.json(&format!("{demote} --discard-local"), 6);
    assert_eq!(a.json("standby list", 0)["items"][0]["state"], "demoted");
    a.assert_refuses(&format!("standby promote {LOG}"), 4, "since its demotion");
    a.json("standby promote --prefix prod/", 4);
    a.shell.run("mv hidden repository/objects");
    assert_eq!(a.fetched_mib(&format!("{demote} --discard-local")), 1);
    let mut expected = b.group();
    expected[1].resize(26 * MIB, 0);
    a.assert_holds(&expected);

    // After an interrupted demotion, --force returns the group with its own data.
    a.json("standby promote --prefix prod/", 0);
    a.fill(VOLUME, 0..512, 4);
    let own = a.group();
    b.fill(VOLUME, 0..512, 5);
    b.json(BACK_UP, 0);
    a.shell.run("mv repository/objects hidden");
    a.json(&format!("{demote} --discard-local"), 6);
    a.assert_refuses(&format!("standby promote {VOLUME}"), 4, "since its demotion");
    assert_eq!(a.count(&format!("standby promote {VOLUME} --force")), 2);
    a.shell.run("grep 'no backup since its demotion' err");
    a.assert_holds(&own);
    a.fill(LOG, 0..512, 6);
}

#[test]
fn a_standby_follows_its_source_and_never_goes_back() {
    if !have(&["bash"]) {
        return;
    }
    let (a, b) = following();
    b.assert_refuses("standby update --prefix prd/", 3, "prd/");
    let first = a.group();
    a.fill(VOLUME, 6 * MIB..8 * MIB, 0);
    a.json(&format!("volume resize {LOG} 30MiB"), 0);
    a.fill(LOG, 29 * MIB..30 * MIB, 1);
    let prune =
        |backup: &Value| a.json(&format!("backup prune --yes --backup {}", backup["id"]), 0);
    prune(&a.json(BACK_UP, 0)["items"][1]);
    assert_eq!(b.count("standby update"), 0, "the group is incomplete");
    a.json(&format!("backup create {VOLUME}"), 0);
    b.assert_refuses("standby update", 4, "--ungroup");
    b.assert_holds(&first);

    let second = a.json(BACK_UP, 0);
    let updated = b.json(&format!("standby update {VOLUME}"), 0);
    golden::pin("standby", "standby update", &updated);
    assert_eq!(total_mib(&updated, "fetchedBytes"), 1);
    prune(&second["items"][1]);
    b.assert_refuses("standby update", 4, "older");
    b.assert_holds(&a.group());

    a.fill(LOG, 0..512, 2);
    a.json(&format!("volume rename {LOG} prod/renamed"), 0);
    a.json("backup create prod/renamed", 0);
    assert_eq!(b.fetched_mib("standby update --prefix prod/ --ungroup"), 1);
    assert!(b.read(LOG) == a.read("prod/renamed"));

    let old = a.read(VOLUME);
    a.json(&format!("volume delete {VOLUME} --yes"), 0);
    a.cluster.create_volume(VOLUME, SIZE as u64, 1, Durability::Sync).expect("created");
    a.json(&format!("backup create {VOLUME}"), 0);
    b.assert_refuses("standby update --prefix prod/", 4, "another volume");
    b.assert_refuses(&format!("standby create {VOLUME}"), 4, "already exists");
    let demote = format!("standby demote {VOLUME} --from {VOLUME}");
    b.assert_refuses(&demote, 4, "not in the history");
    assert!(b.read(VOLUME) == old);
    b.json(&format!("{demote} --discard-local"), 0);
    assert!(b.read(VOLUME) == vec![0; SIZE]);
}

#[test]
fn a_killed_update_leaves_a_complete_backup_to_update_or_promote() {
    if !have(&["bash"]) {
        return;
    }
    let (a, b) = following();
    let kill_update = |seed| {
        let held = b.group();
        a.fill(VOLUME, 0..MIB, seed);
        a.fill(LOG, 0..SIZE, seed + 1);
        a.json(BACK_UP, 0);
        let running = b.stalled_update();
        b.assert_holds(&held);
        b.json("standby update", 4);
        drop(running);
        b.assert_holds(&held);
        held
    };
    kill_update(1);
    // These chunks equal the held backup again, but the killed update has overwritten them.
    a.fill(VOLUME, 0..MIB, 0);
    a.fill(LOG, 0..2 * MIB, 100);
    a.json(BACK_UP, 0);
    assert!(b.fetched_mib("standby update") < 20, "the written chunks were downloaded again");
    b.assert_holds(&a.group());

    let held = kill_update(3);
    b.json(&format!("standby promote {VOLUME} --repo="), 0);
    b.assert_holds(&held);
    b.fill(LOG, 0..512, 5);
    b.json(BACK_UP, 0);
    a.json("standby demote --prefix prod/ --discard-local", 0);
    a.assert_holds(&b.group());

    // The promoted volumes are clones with new ids, and can become standbys like any others.
    a.json("standby promote --prefix prod/", 0);
    a.fill(LOG, 0..3 * MIB, 0);
    a.json(BACK_UP, 0);
    b.json("standby demote --prefix prod/", 0);
    b.assert_holds(&a.group());
}

#[test]
fn a_disk_that_fills_during_an_update_leaves_a_complete_backup() {
    if !have(&["bash"]) || !SmallDisk::can_be_had() {
        return;
    }
    let (a, mut b) = sites();
    let server = Daemon::Chunkserver(0);
    b.cluster.stop(server).expect("stopped");
    let directory = b.cluster.directory().join(server.to_string());
    crate::full::use_default_capacity(&directory);
    let disk = SmallDisk::under(directory, "600M");
    b.cluster.restart(server).expect("it runs on the small disk");
    a.json(BACK_UP, 0);
    b.json("standby update --prefix prod/", 0);
    let held = a.group();
    a.fill(VOLUME, 0..SIZE, 1);
    a.fill(LOG, 0..24 * MIB, 2);
    a.json(BACK_UP, 0);

    let _running = b.stalled_update();
    disk.fill();
    b.shell.await_code("{ tidewater health || true; } | grep -E 'NODE_FULL|FILE_SYSTEM_LOW'", 0);
    b.shell.run("touch resume");
    b.shell.await_code("grep -iE '^error: cannot update.*(space|room)' update.err", 0);
    b.assert_holds(&held);

    disk.make_room();
    a.fill(VOLUME, 0..6 * MIB, 0);
    a.json(BACK_UP, 0);
    b.shell.await_code("tidewater standby update", 0);
    b.assert_holds(&a.group());
}
