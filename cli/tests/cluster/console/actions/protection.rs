//! Policies and backups in Chromium, from the first policy to the backups that outlast it.

use serde_json::json;
use tidewater_backup::{LiveBackup, Location, Repository};
use tidewater_cli::harness::Cluster;
use tidewater_proto::rpc;

use super::{PREVIEW, Page};
use crate::{
    browser::{BACKSPACE, Browser, ENTER, ESCAPE},
    console::{Session, cluster, fits, logins::output, run},
    shell::Shell,
    tool::{file, have},
};

const ALERT: &str = "dialog [role=alert]";
const BACKUPS: &str = "[aria-label^=Backups]";

#[test]
fn forms_guard_a_policy_and_its_backups_outlast_it() {
    if !have(&["chromium", "chromedriver"]) {
        return;
    }
    let (cluster, mut shell) = cluster(1);
    shell.run("head -c 1M /dev/urandom > data");
    run(&shell, "tidewater volume import data db --replicas 1");
    run(&shell, "tidewater volume create logs --size 1MiB --replicas 1");
    let Session { browser, port, server: _server } = Session::start_in_plaintext(&mut shell);
    let page = Page { browser, url: format!("http://127.0.0.1:{port}/") };
    page.browser.resize(1280, 1000);
    let link = output(&shell, &format!("tidewater console login --url {}", page.url));
    page.browser.open(link["url"].as_str().expect("a link"));
    page.browser.await_text("#account", &["Log out"]);

    create_a_policy(&page, &shell);
    refuse_bad_edits(&page, &shell);
    count_deletions(&page, &shell);
    let repository = file(cluster.directory(), "backups");
    set_up_backups(&page, &shell, &repository);
    outlast_the_volume_and_the_policy(&page, &shell);
    restore_live(&page, &cluster, &shell, &repository);

    page.visit("backups", &["tidewater backup forget"]);
    run(&shell, &offered(&page.browser, "backup forget"));
    page.browser.await_text("main", &["There is no repository yet"]);
}

/// The text of the first command on the page that contains `verb`.
fn offered(browser: &Browser, verb: &str) -> String {
    let texts =
        "[...document.querySelectorAll('main .command code')].map(code => code.textContent)";
    browser.await_true(&format!(
        "Boolean(window.offered = {texts}.find(text => text.includes('{verb}')))"
    ));
    browser.evaluate("window.offered").as_str().expect("text").to_owned()
}

fn covered(shell: &Shell) -> serde_json::Value {
    output(shell, "tidewater policy show standard")["volumes"].take()
}

fn create_a_policy(page: &Page, shell: &Shell) {
    let first =
        "tidewater policy create standard --prefix '*' --repo /mnt/backups --endpoint 127.0.0.1:";
    page.visit("backups", &["backup service", "policy create"]);
    assert!(offered(&page.browser, "policy create").starts_with(first));
    page.visit("policies", &["There are no policies"]);
    page.open("policy-create", "standard");
    page.fill("volume", "db ");
    page.browser.await_text(PREVIEW, &["--volume db --", "--endpoint"]);
    page.browser.evaluate("document.querySelector('dialog details').open = true");
    page.browser.await_text("dialog .service", &["backup service", "policy set standard --repo"]);
    page.submit("policy-create");
    assert_eq!(covered(shell), json!(["db"]));
}

fn refuse_bad_edits(page: &Page, shell: &Shell) {
    let browser = &page.browser;
    page.open("policy-set", "standard");
    page.fill("schedule", &format!("{BACKSPACE}{ENTER}"));
    browser.await_text(ALERT, &["\"Schedule\" needs a value"]);
    browser.press(&format!("often{ENTER}"));
    browser.await_text(ALERT, &["'often' for “Schedule”"]);
    browser.press(ESCAPE);

    page.open("policy-set", "standard");
    run(shell, "tidewater policy add standard logs");
    page.fill("volume", "other");
    browser.tab_to("dialog [type=submit]");
    browser.press(ENTER);
    browser.await_text(ALERT, &["has been changed since this form was opened"]);
    browser.press(ESCAPE);
    assert_eq!(covered(shell), json!(["db", "logs"]));
}

fn count_deletions(page: &Page, shell: &Shell) {
    let browser = &page.browser;
    let set = "tidewater policy set standard --confirm standard";
    run(
        shell,
        &format!("{set} --volume db --every 1s --keep-last 200 --keep-hourly 0 --keep-daily 0"),
    );
    shell.await_code("test $(tidewater snapshot list db | grep -c ready) -ge 3", 0);
    run(shell, &format!("{set} --every 300d --keep-last 200"));
    let counts_them = format!(
        "/deletes ([2-9]|\\d\\d+) snapshots/.test(document.querySelector('{ALERT}').innerText)"
    );
    page.visit("policies", &["every 300d"]);
    page.open("policy-set", "standard");
    assert_eq!(
        browser.evaluate("document.querySelector('[name=confirm]').checkVisibility()"),
        false
    );
    page.fill("keep-last", &format!("1{ENTER}"));
    browser.await_true(&counts_them);
    browser.await_true("document.activeElement.name === 'confirm'");
    browser.screenshot("deletions");
    browser.press(ESCAPE);

    // The volume keeps its snapshots outside the policy, and loses them when it returns.
    run(shell, &format!("{set} --volume logs --keep-last 1"));
    page.visit("volumes/db", &["No policy takes", "policy standard"]);
    browser.await_true(&fits("[data-action^=snapshot-rollback], [data-action^=snapshot-delete]"));
    page.open("policy-add", "db");
    browser.tab_to("dialog [type=submit]");
    browser.press(ENTER);
    browser.await_true(&counts_them);
    browser.await_text("dialog .confirmation", &["Type “standard” to confirm"]);
    browser.press("standard");
    page.submit("policy-add");

    page.visit("volumes/logs", &["of 1 MiB"]);
    page.open("volume-delete", "logs");
    browser.evaluate("history.back()");
    browser.await_true("location.hash === '#volumes/db' && !document.querySelector('dialog').open");
}

fn set_up_backups(page: &Page, shell: &Shell, repository: &str) {
    let browser = &page.browser;
    page.visit("volumes/db", &["There is no repository yet", "policy set standard --repo"]);
    run(shell, &offered(browser, "policy set").replace("/mnt/backups", repository));
    browser.await_text(BACKUPS, &["cannot list repository", "need the backup service"]);
    browser.screenshot("no-backups");
    let service = shell.start(&format!("tidewater backup schedule --policies --repo {repository}"));
    browser.await_text(BACKUPS, &["db v1", " ago", "policy standard", "Verified"]);
    browser.await_true(&format!("/^\\d\\d:|, \\d\\d:/.test(document.querySelector('{BACKUPS} [data-title=Verified]').innerText)"));
    browser.await_true("[...document.querySelectorAll('.scroll')].every(one => one.scrollWidth <= one.clientWidth)");
    browser.evaluate(&format!("document.querySelector('{BACKUPS}').scrollIntoView(false)"));
    browser.screenshot("volume-backups");
    // A killed service could leave the lock of a prune, which refuses a live restore.
    service.stop();
}

fn outlast_the_volume_and_the_policy(page: &Page, shell: &Shell) {
    run(shell, "tidewater policy delete standard");
    run(shell, "tidewater volume rename db renamed --force");
    run(shell, "tidewater volume create db --size 2MiB --replicas 1");
    page.visit(
        "volumes/db",
        &["of 2 MiB", "There are no backups yet", "of another volume with this name"],
    );
    page.browser.follow("Show them →");
    page.browser.await_text(BACKUPS, &["db v1", "No policy uses this repository"]);
    page.visit("volumes/renamed", &["db v1"]);
}

fn restore_live(page: &Page, cluster: &Cluster, shell: &Shell, address: &str) {
    // A restore without a job stays unfinished for as long as the test needs.
    cluster.block_on(async {
        let repository =
            Repository::open(&Location::new(address, None), false).await.expect("opens");
        let backup = repository.find("db").await.expect("found").backup;
        let name = "copy".to_owned();
        let volume = rpc::CreateVolumeRequest {
            name,
            size_bytes: 1 << 20,
            replicas: 1,
            ..Default::default()
        };
        LiveBackup::new(&repository, address, backup)
            .begin(cluster.control(), volume)
            .await
            .expect("begun");
    });
    page.visit("volumes?volumes.search=restoring", &["copy", "restoring 0 %"]);
    page.visit(
        "volumes/copy",
        &["Live restore", "0 B of 1 MiB", "No job is copying", "--resume copy"],
    );
    page.browser.screenshot("live-restore");
    let resume = offered(&page.browser, "--resume");
    run(shell, &resume);
    page.browser.await_true("!document.querySelector('[aria-label=\"Live restore\"]')");
}
