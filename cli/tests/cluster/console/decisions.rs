//! The console's list of decisions in Chromium, with scripted answers in place of the planner's.

use serde_json::{Value, json};

use super::{
    Session, cluster,
    logins::{delegate_and_add_bob, output},
};
use crate::{on_tls::reran_on_tls, tool::have};

/// Answers the page's requests for the list from `window.decisions`.
const SCRIPTED: &str = "void (real => window.fetch = (url, options) => url.includes('api/decisions?') \
    ? Promise.resolve(Response.json({ items: window.decisions })) : real(url, options))(fetch.bind(window))";

fn decision(id: u64, state: &str) -> Value {
    json!({
        "id": id, "volume": format!("volume-{id}"), "state": state, "reason": "reactive", "action": "handover",
        "result": "not-moved", "createdMs": 0, "sources": [1], "targets": [2], "before": {}, "after": {},
    })
}

#[test]
fn a_focused_approve_button_keeps_its_decision() {
    if reran_on_tls() || !have(&["chromium", "chromedriver"]) {
        return;
    }
    let (_cluster, mut shell) = cluster(0);
    delegate_and_add_bob(&shell);
    let session = Session::start(&mut shell);
    let browser = &session.browser;
    let login =
        format!("tidewater console login --url http://127.0.0.1:{}/ --tls-dir bob", session.port);
    browser.open(output(&shell, &login)["url"].as_str().expect("a link"));
    browser.await_text("#account", &["Log out"]);
    let list = |decisions: Value| browser.evaluate(&format!("window.decisions = {decisions}"));
    let focused = || browser.evaluate("document.activeElement.getAttribute('aria-label')");

    list(json!([decision(1, "pending")]));
    browser.evaluate(SCRIPTED);
    browser.follow("Decisions");
    browser.focus("[data-action=decision-approve]");
    list(json!([decision(1, "pending"), decision(2, "pending")]));
    browser.await_text("main", &["volume-2"]);
    assert_eq!(focused(), "Approve volume-1 1");

    list(json!([decision(1, "expired"), decision(2, "pending")]));
    browser.await_text("main", &["expired"]);
    assert_eq!(focused(), Value::Null);
}
