//! The console's actions in Chromium: over HTTPS, by keyboard, and at a phone's width.

mod protection;

use std::{
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    thread,
};

use serde_json::json;

use super::{
    LOGIN_SECTION, VOLUME, cluster, console,
    logins::{actors, delegate_and_add_bob, output},
    run,
};
use crate::{
    browser::{Browser, ENTER, ESCAPE, TAB},
    on_tls::{reran_on_tls, tls_directory},
    operations::section,
    shell::Shell,
    tool::have,
};

const PHONE_WIDTH: u32 = 360;
/// The command that the open form would run.
const PREVIEW: &str = "dialog form > div > .command";

struct Page {
    browser: Browser,
    url: String,
}

impl Page {
    fn visit(&self, page: &str, wanted: &[&str]) {
        self.browser.open(&format!("{}#{page}", self.url));
        self.browser.await_text("main[aria-busy=false]", wanted);
    }

    /// Checks that the page fits the screen, and that no name has become markup.
    fn check_layout(&self, name: &str) {
        self.browser.screenshot(name);
        let widths = self.browser.evaluate(
            "[...document.querySelectorAll('html, dialog')].map(e => e.scrollWidth - e.clientWidth)",
        );
        assert_eq!(widths, json!([0, 0]), "{name} overflows");
        assert_eq!(self.browser.evaluate("document.images.length"), 1, "only the logo");
    }

    /// Opens the form of the first button for `action` whose values contain `about`.
    fn open(&self, action: &str, about: &str) {
        self.browser.focus(&format!("[data-action={action}][data-preset*='{about}']"));
        self.browser.press(ENTER);
        self.browser.await_text(PREVIEW, &[&action.replace('-', " ")]);
    }

    fn fill(&self, field: &str, text: &str) {
        self.browser.tab_to(&format!("dialog [name={field}]"));
        self.browser.press(text);
    }

    /// Submits the open form, and waits for its success.
    fn submit(&self, action: &str) {
        self.check_layout(action);
        self.browser.tab_to("dialog [type=submit]");
        self.browser.press(ENTER);
        self.browser.await_true("!document.querySelector('dialog').open");
        self.browser.await_text("#notices", &["Done", &action.replace('-', " ")]);
    }

    fn act(&self, action: &str, about: &str, fields: &[(&str, &str)]) {
        self.open(action, about);
        for (field, text) in fields {
            self.fill(field, text);
        }
        self.submit(action);
    }
}

#[test]
fn an_admin_acts_over_https_by_keyboard_and_at_a_phones_width() {
    if reran_on_tls() || !have(&["chromium", "chromedriver"]) {
        return;
    }
    let (_cluster, mut shell) = cluster(3);
    delegate_and_add_bob(&shell);
    let port = shell.port();
    let tls = tls_directory("node1");
    let flags = format!(
        "--https-cert {tls}/server-cert.pem --https-key {tls}/server-key.pem --repo backups"
    );
    let _console = console(&shell, port, &flags);
    let page = Page { browser: Browser::start(), url: format!("https://127.0.0.1:{port}/") };
    let browser = &page.browser;
    browser.emulate_phone(PHONE_WIDTH);
    page.visit("volumes", &["no volumes yet"]);
    assert_eq!(browser.evaluate("document.querySelectorAll('[data-action]').length"), 0);
    browser.tab_to("#account button");
    browser.press(ENTER);
    browser.await_text("dialog", &["tidewater console login", &page.url]);
    page.check_layout("login");

    let login = format!("{} --url {} --tls-dir bob", section(LOGIN_SECTION)[0], page.url);
    browser.open(output(&shell, &login)["url"].as_str().expect("a link"));
    browser.await_text("#account", &["admin:bob"]);
    assert_eq!(browser.evaluate("location.hash"), "#overview");

    create_a_volume(&page);
    recover_data(&page, &shell);
    use_the_trash(&page);
    refuse_a_name_that_has_passed_on(&page, &shell);
    operate_hosts(&page, &shell);
    act_from_another_port(&page);
    assert_eq!(actors(&shell, "console-action"), ["admin:bob"; 15]);
    edit_policies(&page, &shell);

    page.visit("volumes", &["Create volume"]);
    browser.focus("#account button");
    browser.press(ENTER);
    browser.await_true("!document.querySelector('[data-action]')");
}

fn create_a_volume(page: &Page) {
    let browser = &page.browser;
    browser.await_text("main[aria-busy=false]", &["Create volume"]);
    page.check_layout("get-started");
    browser.tab_to("[data-action=volume-create]");
    browser.press(ENTER);
    browser.await_text("dialog code", &["volume create NAME"]);
    browser.press(&format!("{VOLUME}{TAB}lots{ENTER}"));
    browser.await_text("dialog [role=alert]", &["'lots' for “Size”"]);
    browser.await_true("!document.querySelector('dialog [role=alert]').innerText.includes('--')");
    browser.press(TAB);
    page.fill("size", "8MiB");
    page.submit("volume-create");

    page.act("volume-resize", "volume", &[("size", "+8MiB")]);
    page.act("volume-set", "volume", &[("iops-limit", "5k")]);
    browser.await_text("main", &["of 16 MiB", "5,000 IOPS"]);
    page.open("volume-set", "5000");
    browser.press(ESCAPE);
    browser.await_true("document.activeElement.dataset.action === 'volume-set'");
}

fn edit_policies(page: &Page, shell: &Shell) {
    let browser = &page.browser;
    page.visit("volumes", &[VOLUME]);
    browser.follow(VOLUME);
    browser.await_text("main[aria-busy=false]", &[VOLUME, "No policy"]);
    browser.tab_to("[data-action=policy-create]");
    browser.press(ENTER);
    page.fill("policy", "standard");
    page.submit("policy-create");
    browser.await_text("[aria-label=Protection]", &["standard", "24 hourly, 14 daily"]);
    browser.await_text("[aria-label^=Snapshots]", &["policy standard", "tidewater snapshot mount"]);
    page.check_layout("protected");

    page.visit("policies", &[VOLUME]);
    page.act("policy-set", "standard", &[("schedule", "15m")]);
    browser.await_text("main", &["every 15m", "24 newest, 24 hourly, 14 daily"]);
    page.open("policy-set", "standard");
    page.fill("schedule", &format!("02:00, 14:00{ENTER}"));
    // The form asks for confirmation only if the change deletes a snapshot, which depends on the time of the test.
    let is_open = "document.querySelector('dialog').open";
    browser.await_true(&format!("!{is_open} || document.activeElement.name === 'confirm'"));
    if browser.evaluate(is_open) == true {
        browser.press(&format!("standard{ENTER}"));
    }
    browser.await_text("main", &["at 02:00, 14:00", "24 hourly, 14 daily"]);
    page.check_layout("policies");
    assert_eq!(output(shell, "tidewater policy show standard")["volumes"], json!([VOLUME]));

    page.visit("volumes/cloned", &["No policy"]);
    page.act("policy-add", "cloned", &[]);
    browser.await_text("[aria-label=Protection]", &["standard"]);
    page.visit("policies", &["standard"]);
    page.act("policy-delete", "standard", &[("yes", "standard")]);
}

fn recover_data(page: &Page, shell: &Shell) {
    let browser = &page.browser;
    shell.run("head -c 1M /dev/urandom > data");
    run(shell, "tidewater volume import data db");
    run(shell, "tidewater backup create db --repo backups");
    page.visit("volumes/db", &["tidewater backup mount"]);
    // `Page::open` matches snapshot names by substring. A name such as `before` would also match `before-rollback-N`, the
    // temporary snapshot that the rollback below creates and deletes.
    page.act("snapshot-create", "db", &[("snapshot", "original")]);
    page.open("snapshot-rollback", "original");
    page.fill("confirm", &format!("d{ENTER}"));
    browser.await_text("dialog [role=alert]", &["nothing was changed"]);
    browser.press("b");
    browser.await_text("dialog code", &["tidewater snapshot rollback db@original --confirm db"]);
    page.submit("snapshot-rollback");
    page.act("snapshot-clone", "original", &[("name", "cloned")]);

    page.visit("backups", &["tidewater backup mount"]);
    page.check_layout("backups");
    page.act("backup-restore", "db", &[("name", "restored")]);
    for volume in ["cloned", "restored"] {
        run(
            shell,
            &format!("tidewater volume export {volume} {volume}.raw && cmp data {volume}.raw"),
        );
    }
}

fn refuse_a_name_that_has_passed_on(page: &Page, shell: &Shell) {
    run(shell, "tidewater volume create swapped --size 3MiB");
    page.visit("volumes/swapped", &["of 3 MiB"]);
    page.open("volume-delete", "swapped");
    run(
        shell,
        "tidewater volume rename swapped former && tidewater volume create swapped --size 3MiB",
    );
    page.fill("yes", &format!("swapped{ENTER}"));
    page.browser.await_text("dialog [role=alert]", &["no longer names the volume"]);
    page.browser.press(ESCAPE);
    run(shell, "tidewater volume show swapped");
}

fn use_the_trash(page: &Page) {
    for (action, fields) in
        [("volume-trash-restore", &[][..]), ("volume-trash-purge", &[("confirm", "restored")])]
    {
        page.visit("volumes/restored", &["of 1 MiB"]);
        page.act("volume-delete", "restored", &[("yes", "restored")]);
        page.act(action, "restored", fields);
    }
    page.browser.await_true("!document.querySelector('main').innerText.includes('restored')");
}

fn operate_hosts(page: &Page, shell: &Shell) {
    // No other server can take the replicas, so the drain stays in the list.
    run(shell, "tidewater node drain s3 --yes");
    page.visit("jobs", &["s3"]);
    page.act("job-cancel", "s3", &[]);
    page.browser.await_text("main", &["No job is running"]);
    page.visit("servers", &["h2"]);
    page.act("host-maintenance-start", "h2", &[]);
    page.act("host-maintenance-end", "h2", &[]);
}

/// Another local service gets no login from the browser, and could not use one.
fn act_from_another_port(page: &Page) {
    let browser = &page.browser;
    let token = browser.evaluate("localStorage.getItem('tidewater-login')");
    assert!(token.is_string());
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        for mut socket in listener.incoming().flatten() {
            let lines = BufReader::new(&socket).lines().map_while(Result::ok);
            lines.take_while(|line| !line.is_empty()).for_each(drop);
            socket.write_all(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\nother").ok();
        }
    });
    browser.open(&format!("http://{address}/"));
    assert_eq!(browser.evaluate("[document.cookie, localStorage.length]"), json!(["", 0]));
    let outcomes = browser.evaluate(&format!(
        "Promise.all(['cors', 'no-cors'].map(mode => fetch('{}api/start/volume-create', {{ \
             method: 'POST', mode, credentials: 'include', headers: {{ 'x-tidewater-login': {token} }}, \
             body: JSON.stringify({{ name: 'forged', size: '1MiB' }}), \
         }}).then(reply => reply.type, () => 'blocked')))",
        page.url
    ));
    assert_eq!(outcomes, json!(["blocked", "opaque"]));
}
