//! The backup service checks and repairs a repository whose volumes no longer change.

use serde_json::Value;
use tidewater_cli::harness::Daemon;
use tidewater_launcher::scrape;

use super::site::{MIB, Site};
use crate::on_tls::{reran_on_tls, with_certificates};

/// Backs up a volume, and returns the backup's id. The file `NAME.new` then lists the objects that it has added.
fn back_up(site: &Site, source: &str, name: &str) -> Value {
    let objects = "{ find $TIDEWATER_BACKUP_REPO/objects -type f || true; } | sort";
    site.shell.run(&format!("{objects} >before; tidewater backup create {source}; {objects} | comm -13 before - >{name}.new"));
    let volume = source.split('@').next().expect("a name");
    site.backups(volume).pop().expect("a backup")["id"].clone()
}

#[test]
fn service_repairs_what_the_volumes_still_have_and_health_names_the_rest() {
    if reran_on_tls() {
        return;
    }
    let shared = tempfile::tempdir().expect("a directory");
    let site = Site::start(shared.path(), &["prod/kept", "prod/lost"]);
    let issue = "tidewater cert issue backup --ca /var/lib/tidewater/ca --role program --volume 'prod/*' --out tls";
    site.shell.run(&with_certificates(issue).expect("on TLS"));
    site.write("prod/kept", 2, MIB);
    site.shell.run("tidewater snapshot create prod/kept@s");
    back_up(&site, "prod/kept@s", "in-snapshot");
    site.write("prod/kept", 3, MIB);
    back_up(&site, "prod/kept", "in-volume");
    let good = back_up(&site, "prod/lost", "good");
    site.write("prod/lost", 4, MIB);
    let lost = back_up(&site, "prod/lost", "lost");
    site.write("prod/lost", 5, MIB);
    // Each of these backups loses its index and its chunks. The last check was 40 days ago.
    site.shell.run("xargs rm <in-snapshot.new; cat in-volume.new lost.new | xargs truncate -s 100");
    site.shell.run("touch -d '40 days ago' $TIDEWATER_BACKUP_REPO/checks/*");

    let schedule = site.schedule("--tls-dir tls --policies");
    site.await_finding("BACKUP_DAMAGED.*1 backup of volume \"prod/lost\"");
    assert!(schedule.stop().success());
    let metric = |name: &str| {
        let address = site.cluster.metrics_address(Daemon::Meta(0));
        scrape::total(&scrape::metrics(address).expect("scraped"), name).expect(name) as u64
    };
    assert_eq!(metric("tidewater_backups_damaged"), 1);
    let verified_seconds = metric("tidewater_backup_verified_timestamp_seconds");
    assert!(verified_seconds.abs_diff(jiff::Timestamp::now().as_second().cast_unsigned()) < 86_400);
    for backup in [site.backups("prod/kept"), site.backups("prod/lost")].concat() {
        let is_lost = backup["id"] == lost;
        assert_eq!(
            (backup["damaged"].as_bool(), backup["verified"].is_null()),
            (Some(is_lost), is_lost)
        );
        let verified = site.shell.code_of(&format!("tidewater backup verify {}", backup["id"]));
        assert_eq!(verified, Some(if is_lost { 6 } else { 0 }), "{}", site.shell.printed());
    }

    assert_eq!(site.shell.code_of("tidewater backup prune --keep-last 1 --yes"), Some(6));
    site.shell.run(&format!("tidewater backup prune --yes --backup {lost}"));
    site.wait("the finding to clear", || metric("tidewater_backups_damaged") == 0);
    site.shell.run(&format!("tidewater backup restore {good} copy"));
    assert_eq!(site.first_byte("copy"), Some(1));
}
