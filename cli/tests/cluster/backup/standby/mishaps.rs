//! Names and locations that come to mean something else, and problems that must not stop the other volumes.

use tidewater_cli::{harness::wait_until, nbd_client::NbdClient};

use super::{BACK_UP, LOG, Site, VOLUME, following, sites};
use crate::{
    golden,
    on_tls::{reran_on_tls, with_certificates},
    shell::LIMIT,
};

const PROMOTE: &str = "standby promote --prefix prod/";

impl Site {
    fn await_finding(&self, pattern: &str) {
        self.shell.await_code(&format!("{{ tidewater health || true; }} | grep '{pattern}'"), 0);
    }

    /// Creates a small volume with data, and backs it up.
    fn add(&self, name: &str, seed: u64) {
        self.json(&format!("volume create {name} --size 1MiB --replicas 1"), 0);
        self.fill(name, 0..4096, seed);
        self.json(&format!("backup create {name}"), 0);
    }

    /// Pairs of a listing's volumes and their `field`.
    fn column(&self, command: &str, code: i32, field: &str) -> String {
        let listed = self.json(command, code);
        let rows = listed["items"].as_array().expect("a list").iter();
        let pairs = rows.map(|row| format!("{} {}", row["volume"], row[field]).replace('"', ""));
        pairs.collect::<Vec<_>>().join(", ")
    }
}

#[test]
fn a_reused_name_blocks_only_its_own_group_until_it_is_accepted() {
    let (a, b) = following();
    a.add("prod/web", 1);
    let follower = b.shell.start("tidewater backup schedule --every 1s --standby prod/");
    b.shell.await_code("tidewater standby promote --dry-run prod/web", 0);
    a.json("volume rename prod/web prod/web-old", 0);
    a.json("backup create prod/web-old", 0);
    a.add("prod/web", 2);
    b.await_finding("STANDBY_BLOCKED.*volume rename prod/web prod/web-old");
    assert!(follower.stop().success());

    // The cluster remembers the problem, so a failover needs no repository to learn of it.
    b.json("backup forget", 0);
    let rehearsal = format!("{PROMOTE} --dry-run --repo=");
    golden::pin("rehearsal", "standby promote", &b.json(&rehearsal, 4));
    assert_eq!(
        b.column(&rehearsal, 4, "outcome"),
        "prod/db-01 ready, prod/wal-01 ready, prod/web blocked"
    );
    b.assert_refuses(&format!("standby promote {VOLUME} prod/web"), 4, "--force");
    assert_eq!(b.count("standby list"), 3, "an explicit list is promoted entirely or not at all");
    assert_eq!(b.column(PROMOTE, 4, "state"), "prod/db-01 promoted, prod/wal-01 promoted");

    b.json("volume rename prod/web prod/web-old", 0);
    assert!(b.column(&format!("{PROMOTE} --dry-run"), 4, "outcome").ends_with("prod/web missing"));
    b.json("standby update --prefix prod/", 0);
    b.json(PROMOTE, 0);
    assert!(["prod/web", "prod/web-old"].iter().all(|name| a.read(name) == b.read(name)));
}

#[test]
fn a_failover_promotes_a_group_that_has_lost_a_member_and_reports_a_missing_standby() {
    let (a, b) = following();
    a.json(&format!("volume delete {LOG} --yes"), 0);
    a.fill(VOLUME, 0..512, 1);
    a.json(&format!("backup create {VOLUME}"), 0);
    b.json("standby update --prefix prod/", 4);
    b.await_finding("STANDBY_BLOCKED.* prod/db-01 .*--ungroup");
    b.json("standby update --ungroup", 0);
    b.shell.await_code("{ tidewater health || true; } | grep STANDBY_BLOCKED", 1);
    b.json("quota set prod/n --size 4KiB", 0);
    a.add("prod/new", 2);
    b.assert_refuses("standby update --prefix prod/", 1, "cannot create standby");
    b.await_finding("STANDBY_MISSING.* prod/new ");
    assert_eq!(b.column(PROMOTE, 4, "state"), "prod/db-01 promoted, prod/wal-01 promoted");
    b.shell.run("grep 'prod/new, which has no standby' err");
    assert!(a.read(VOLUME) == b.read(VOLUME));
}

#[test]
fn a_follower_that_may_not_create_standbys_keeps_updating_their_group() {
    if reran_on_tls() {
        return;
    }
    let (a, b) = following();
    let issue = "tidewater cert issue backup --ca /var/lib/tidewater/ca --role program --volume 'prod/*' --out tls";
    b.shell.run(&with_certificates(issue).expect("on TLS"));
    a.add("prod/new", 1);
    a.fill(VOLUME, 0..512, 2);
    a.json(&format!("{BACK_UP} prod/new"), 0);
    let _follower =
        b.shell.start("tidewater backup schedule --every 1s --standby prod/ --tls-dir tls");
    b.await_finding("STANDBY_MISSING.* prod/new .*role admin");
    b.shell.await_code("grep -q 'updated a standby' log", 0);
    b.assert_holds(&a.group());
}

#[test]
fn two_writable_sites_are_reported_and_a_superseded_source_gets_no_standby() {
    let (a, b) = following();
    b.json(PROMOTE, 0);
    a.fill(VOLUME, 0..512, 1);
    a.json(BACK_UP, 0);
    b.json("standby update --prefix prod/", 4);
    b.await_finding("BOTH_SITES_WRITABLE.* prod/db-01 ");
    b.json(BACK_UP, 0);
    a.json("standby update --prefix prod/", 4);
    a.await_finding("BOTH_SITES_WRITABLE.* prod/db-01 ");
    a.json("standby demote --prefix prod/ --discard-local", 0);
    a.shell.await_code("{ tidewater health || true; } | grep BOTH_SITES", 1);

    for name in [VOLUME, LOG] {
        b.json(&format!("volume delete {name} --yes"), 0);
    }
    assert_eq!(b.count("standby update --prefix prod/"), 0);
}

#[test]
fn a_schedule_serves_a_copied_repository_and_stops_at_a_vanished_or_replaced_one() {
    let (a, _) = sites();
    let schedule = |directory: &str, every: &str| {
        format!(
            "env -C {directory} tidewater backup schedule --every {every} --prefix {VOLUME} --repo repo"
        )
    };
    let await_backups = |directory: &str, count: usize| {
        let list = format!("tidewater backup list --repo {directory}/repo -o name");
        a.shell.await_code(&format!("[ $({list} | wc -l) -ge {count} ]"), 0);
    };
    a.shell.run(&format!(
        "mkdir near far; tidewater backup create {VOLUME} --repo near/repo; cp -a near/repo far"
    ));
    let _near = a.shell.start(&schedule("near", "1s"));
    await_backups("near", 2);
    let far = a.shell.start(&schedule("far", "3s"));
    await_backups("far", 3);

    a.shell.run("mv far/repo lost");
    a.shell.await_code("grep -q 'has vanished' log", 0);
    a.await_finding("BACKUP_OVERDUE.*far/repo");
    a.assert_refuses(&format!("backup create {VOLUME} --repo far/repo"), 3, "backup forget");
    assert!(far.stop().success());
    a.shell.run(&format!(
        "test ! -e far/repo/repository.json; rm -rf far/repo; tidewater backup create {LOG} --repo far/new; mv -T far/new far/repo"
    ));
    assert_eq!(a.shell.code_of(&schedule("far", "3s")), Some(4));

    golden::pin("backup", "backup forget", &a.json("backup forget --repo far/repo/", 0));
    a.shell.await_code("{ tidewater health || true; } | grep far/repo", 1);
    let _far = a.shell.start(&schedule("far", "3s"));
    await_backups("far", 2);

    // The backups identify a repository that has lost its id.
    a.shell.run(&format!("rm -r near/repo/ids; tidewater backup create {VOLUME} --repo near/repo"));
}

#[test]
fn a_restore_outlasts_a_prune_and_needs_no_write_access() {
    let (a, _) = sites();
    let old = a.read(VOLUME);
    let good = a.json(&format!("backup create {VOLUME}"), 0)["id"].clone();
    // The restore waits at the short last chunk, which becomes a pipe.
    a.shell.run(
        "find repository/objects -type f -size +4096c -size -4200c >path; mv $(<path) chunk; mkfifo $(<path)",
    );
    let _restore = a.shell.start(&format!("tidewater backup restore {good} rescued"));
    a.shell.await_code("tidewater job list | grep rescued", 0);
    let prune = format!("backup prune --yes --backup {good}");
    assert_eq!(a.json(&prune, 0)["sparedBackups"][0], good);
    a.shell.run("cat chunk >$(<path); mv chunk $(<path)");
    a.shell.await_code("tidewater volume show rescued && ! ls repository/locks | grep restore", 0);
    assert!(a.read("rescued") == old);

    a.shell.run("mv repository/locks locks; touch repository/locks");
    a.json(&format!("backup restore {good} again"), 0);
    a.shell.run("grep 'warning: a prune could' err; rm repository/locks; mv locks repository");
    assert_eq!(a.json(&prune, 0)["keptBackups"], 0);

    for variable in ["KEY_FILE", "PASSPHRASE_FILE", "PASSPHRASE"] {
        let create =
            format!("TIDEWATER_BACKUP_{variable}= tidewater backup create {VOLUME} --repo new");
        assert_eq!(a.shell.code_of(&create), Some(2), "{variable}");
    }
    a.shell.run("test ! -e new");
}

#[test]
fn a_reader_of_a_standby_never_gets_a_later_backup_from_a_restarted_gateway() {
    let (a, mut b) = following();
    let address = std::net::SocketAddr::from(([127, 0, 0, 1], b.shell.port()));
    let start = || b.shell.start(&format!("tidewater gateway run --export-all --listen {address}"));
    let connect = || {
        let once =
            || NbdClient::connect(address, "prod/db-01@standby", LIMIT).map_err(|e| e.to_string());
        wait_until("the gateway", LIMIT, once).expect("connected")
    };
    let gateway = start();
    let mut block = [0; 4096];
    let mut reader = connect();
    reader.read(0, &mut block).expect("read");
    a.fill(VOLUME, 0..4096, 1);
    a.json(BACK_UP, 0);
    b.json("standby update", 0);
    drop(gateway);
    let _gateway = start();
    connect().read(0, &mut block).expect_err("INV-CONTINUITY");
}
