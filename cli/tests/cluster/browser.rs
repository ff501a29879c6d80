//! Headless Chromium, driven through chromedriver's W3C protocol.

use std::{
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};
use tidewater_launcher::{Ports, scrape::http_client, wait_until};

const LIMIT: Duration = Duration::from_mins(2);
/// More than any page has controls.
const TABS_MAX: usize = 200;

pub(crate) const BACKSPACE: &str = "\u{e003}";
pub(crate) const TAB: &str = "\u{e004}";
pub(crate) const ENTER: &str = "\u{e007}";
pub(crate) const ESCAPE: &str = "\u{e00c}";

pub(crate) struct Browser {
    driver: Child,
    session: String,
    _ports: Ports,
    _profile: tempfile::TempDir,
}

fn post(url: &str, body: &Value) -> Result<Value, String> {
    let client = http_client(LIMIT).map_err(|error| error.to_string())?;
    let request = client.post(url).header("content-type", "application/json");
    let request = if body.is_null() { client.get(url) } else { request.body(body.to_string()) };
    let reply = request.send().map_err(|error| format!("{error:?}"))?;
    let status = reply.status();
    let text = reply.text().map_err(|error| error.to_string())?;
    let mut document: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
    if status.is_success() { Ok(document["value"].take()) } else { Err(text) }
}

impl Browser {
    pub(crate) fn start() -> Self {
        let mut ports = Ports::claim().expect("a block of ports");
        let port = ports.take().expect("a port");
        let profile = tempfile::tempdir().expect("a directory");
        let mut driver = Command::new("chromedriver");
        driver.arg(format!("--port={port}")).stdout(Stdio::null()).stderr(Stdio::null());
        let driver = driver.process_group(0).spawn().expect("chromedriver starts");
        let mut args = vec![
            "--headless".to_owned(),
            "--window-size=1240,1000".to_owned(),
            "--no-first-run".to_owned(),
            "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1".to_owned(),
            format!("--user-data-dir={}", profile.path().display()),
        ];
        let off = ["gpu", "quic", "background-networking", "component-update", "sync"];
        args.extend(off.map(|feature| format!("--disable-{feature}")));
        // Chromium refuses to start its sandbox as root.
        args.extend(geteuid().is_root().then(|| "--no-sandbox".to_owned()));
        // The browser does not know the CA of a test.
        let options =
            json!({ "acceptInsecureCerts": true, "goog:chromeOptions": { "args": args } });
        let session = format!("http://127.0.0.1:{port}/session");
        let mut browser = Self { driver, session, _ports: ports, _profile: profile };
        let request = json!({ "capabilities": { "alwaysMatch": options } });
        let opened = wait_until("Chromium", LIMIT, || post(&browser.session, &request));
        let opened = opened.expect("Chromium starts");
        browser.session =
            format!("{}/{}", browser.session, opened["sessionId"].as_str().expect("id"));
        browser
    }

    fn call(&self, path: &str, body: &Value) -> Value {
        post(&format!("{}/{path}", self.session), body).unwrap_or_else(|e| panic!("{path}: {e}"))
    }

    pub(crate) fn open(&self, url: &str) {
        self.call("url", &json!({ "url": url }));
    }

    /// Evaluates a JavaScript expression in the page.
    pub(crate) fn evaluate(&self, expression: &str) -> Value {
        self.call("execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Waits until the visible text of the element contains all of `wanted`.
    pub(crate) fn await_text(&self, selector: &str, wanted: &[&str]) {
        let node = format!("document.querySelector({})", json!(selector));
        wait_until(&format!("{selector} to show {wanted:?}"), LIMIT, || {
            let text = self.evaluate(&format!("{node}?.checkVisibility() && {node}.innerText"));
            if wanted.iter().all(|part| text.as_str().is_some_and(|text| text.contains(part))) {
                return Ok(());
            }
            Err(self.evaluate("document.body.innerText").to_string())
        })
        .unwrap_or_else(|error| panic!("{error}"));
    }

    /// Waits until a JavaScript expression is true in the page.
    pub(crate) fn await_true(&self, expression: &str) {
        wait_until(expression, LIMIT, || {
            if self.evaluate(expression) == true {
                return Ok(());
            }
            Err(self.evaluate("document.body.innerText").to_string())
        })
        .unwrap_or_else(|error| panic!("{error}"));
    }

    /// Clicks the first link with this text.
    pub(crate) fn follow(&self, text: &str) {
        let link = format!("[...document.links].find(a => a.textContent === {})", json!(text));
        self.await_true(&format!("(link => (link?.click(), Boolean(link)))({link})"));
    }

    /// Presses and releases a key for each character.
    pub(crate) fn press(&self, keys: &str) {
        let strokes = keys.chars().flat_map(|key| {
            ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key.to_string() }))
        });
        let keyboard =
            json!({ "type": "key", "id": "keys", "actions": strokes.collect::<Value>() });
        self.call("actions", &json!({ "actions": [keyboard] }));
    }

    /// Waits for an element, and gives it the focus.
    pub(crate) fn focus(&self, selector: &str) {
        let node = format!("document.querySelector({})", json!(selector));
        self.await_true(&format!("({node}?.focus(), document.activeElement === {node})"));
    }

    /// Waits for an element, and presses Tab until it has the focus.
    pub(crate) fn tab_to(&self, selector: &str) {
        self.await_text(selector, &[]);
        let has_focus = format!("document.activeElement.matches({})", json!(selector));
        for _ in 0..TABS_MAX {
            if self.evaluate(&has_focus) == true {
                return;
            }
            self.press(TAB);
        }
        panic!("the keyboard does not reach {selector}");
    }

    /// A window cannot be made as narrow as a phone.
    pub(crate) fn emulate_phone(&self, width: u32) {
        let screen =
            json!({ "width": width, "height": 780, "deviceScaleFactor": 1, "mobile": true });
        self.call(
            "goog/cdp/execute",
            &json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": screen }),
        );
    }

    pub(crate) fn resize(&self, width: u32, height: u32) {
        self.call("window/rect", &json!({ "width": width, "height": height }));
    }

    /// Saves a screenshot if `TIDEWATER_SCREENSHOTS` names a directory.
    pub(crate) fn screenshot(&self, name: &str) {
        let Some(directory) = std::env::var_os("TIDEWATER_SCREENSHOTS") else { return };
        let encoded = self.call("screenshot", &Value::Null);
        let png = STANDARD.decode(encoded.as_str().expect("text")).expect("base64");
        let path = std::path::Path::new(&directory).join(format!("{name}.png"));
        std::fs::write(path, png).expect("writable");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let killed = kill_process_group(Pid::from_child(&self.driver), Signal::KILL);
        if let Err(error) = killed.map_err(Into::into).and_then(|()| self.driver.wait()) {
            eprintln!("cannot stop the browser: {error}");
        }
    }
}
