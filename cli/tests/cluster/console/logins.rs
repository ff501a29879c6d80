//! Tests console logins and the authorisation of actions, with HTTP requests instead of a browser.

use std::fs;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tidewater_ca::Draft;
use tidewater_cli::harness::wait_until;
use tidewater_launcher::scrape::http_client;
use tidewater_proto::{
    rpc,
    tls::{Identity, Role},
};

use super::{await_listener, cluster, run};
use crate::{
    golden::pin,
    on_tls::{reran_on_tls, tls_directory, with_certificates},
    scene::IO_LIMIT,
    shell::{Background, Shell},
};

const PASSWORD: &str = "spring-tide-at-noon";

/// A console with a password, and the requests that its pages would send.
pub(crate) struct Client {
    origin: String,
    token: String,
    _server: Background,
}

/// Runs a command, and returns its JSON output.
pub(super) fn output(shell: &Shell, command: &str) -> Value {
    let file = tempfile::NamedTempFile::new().expect("a file");
    run(shell, &format!("{command} -o json > {}", file.path().display()));
    serde_json::from_slice(&fs::read(file.path()).expect("readable")).expect("JSON")
}

/// Gives the cluster an issuer, and issues an admin's certificate into the directory `bob`.
pub(super) fn delegate_and_add_bob(shell: &Shell) {
    for command in ["delegate", "issue bob --role admin --out bob"] {
        let command = format!("tidewater cert {command} --ca /var/lib/tidewater/ca");
        run(shell, &with_certificates(&command).expect("the test runs on TLS"));
    }
}

/// The actors of the events of one kind.
pub(super) fn actors(shell: &Shell, kind: &str) -> Vec<String> {
    let events = output(shell, "tidewater event list --limit 1000");
    let events = events["items"].as_array().expect("a list").iter();
    let of_kind = events.filter(|event| event["kind"] == kind);
    of_kind.map(|event| event["actor"].as_str().expect("text").to_owned()).collect()
}

fn new_secret(shell: &Shell, flags: &str) -> String {
    let link = output(shell, &format!("tidewater console login {flags}"));
    pin("console", "console login", &link);
    link["url"].as_str().and_then(|url| url.split_once("#login/")).expect("a link").1.to_owned()
}

impl Client {
    pub(crate) fn start(shell: &mut Shell, flags: &str) -> Self {
        let port = shell.port();
        shell.run(&format!("echo {PASSWORD} > password"));
        let server = shell.start(&format!(
            "tidewater console run --listen 127.0.0.1:{port} --password-file password {flags}"
        ));
        await_listener(port);
        Self { origin: format!("http://127.0.0.1:{port}"), token: String::new(), _server: server }
    }

    /// Sends a GET if `body` is null. Returns the status and the reply.
    fn send(&self, path: &str, headers: &[(&str, &str)], body: &Value) -> (u16, Value) {
        let client = http_client(IO_LIMIT).expect("a client");
        let url = format!("{}/api/{path}", self.origin);
        let request =
            if body.is_null() { client.get(url) } else { client.post(url).body(body.to_string()) };
        let mut request = request
            .header("authorization", format!("Basic {}", STANDARD.encode(format!(":{PASSWORD}"))))
            .header("x-tidewater-login", &self.token);
        for &(name, value) in headers {
            request = request.header(name, value);
        }
        let reply = request.send().expect("a reply");
        assert!(!reply.headers().contains_key("set-cookie"), "a cookie would reach other ports");
        (
            reply.status().as_u16(),
            serde_json::from_str(&reply.text().expect("text")).unwrap_or_default(),
        )
    }

    fn call(&self, path: &str, body: &Value) -> (u16, Value) {
        self.send(path, &[("origin", &self.origin)], body)
    }

    /// Returns the secret of the spent link.
    pub(crate) fn log_in(&mut self, shell: &Shell, flags: &str) -> String {
        let secret = new_secret(shell, flags);
        let (status, reply) = self.call("login/begin", &json!({ "secret": secret }));
        assert_eq!(status, 200, "{reply}");
        reply["token"].as_str().expect("text").clone_into(&mut self.token);
        secret
    }

    /// Runs an action to its end. The error is the command's standard error.
    pub(crate) fn act(&self, action: &str, values: &Value) -> Result<(), String> {
        let (status, started) = self.call(&format!("start/{action}"), values);
        assert_eq!(status, 200, "{started}");
        let ended = wait_until(action, IO_LIMIT, || {
            let (_, run) = self.call(&format!("await/{}", started["run"]), &json!({}));
            if run["succeeded"].is_null() { Err(run.to_string()) } else { Ok(run) }
        });
        let ended = ended.expect("the action ends");
        if ended["succeeded"] == true { Ok(()) } else { Err(ended["stderr"].to_string()) }
    }

    fn await_logout(&self) {
        let ended = wait_until("the end of the login", IO_LIMIT, || {
            match self.call("login/check", &json!({})) {
                (403, _) => Ok(()),
                (_, reply) => Err(reply.to_string()),
            }
        });
        ended.expect("the login ends");
    }
}

fn new_volume(name: &str) -> Value {
    json!({ "name": name, "size": "1MiB", "replicas": "1" })
}

#[test]
fn a_link_lends_an_admins_rights_once_and_until_revocation() {
    if reran_on_tls() {
        return;
    }
    let (cluster, mut shell) = cluster(1);
    assert_eq!(shell.code_of("tidewater console login"), Some(4));
    assert!(shell.printed().contains("cert delegate"), "{}", shell.printed());
    delegate_and_add_bob(&shell);
    let viewer = format!("--tls-dir {}", tls_directory("console"));
    assert_ne!(shell.code_of(&format!("tidewater console login {viewer}")), Some(0));

    // The password permits no action, even in a console that has an admin's certificate.
    let other = Client::start(&mut shell, "");
    assert_eq!(other.call("start/volume-create", &new_volume("password")).0, 403);

    let mut client = Client::start(&mut shell, &viewer);
    let spent = client.log_in(&shell, "--tls-dir bob");
    for console in [&client, &other] {
        assert_eq!(console.call("login/begin", &json!({ "secret": spent })).0, 409);
    }
    client.act("volume-create", &new_volume("v")).expect("created");

    // This stands in for a console that keeps the key of a login.
    let key = Draft::new(Identity::new("any", Role::Admin, Vec::new()), &[], None).expect("a key");
    let secret = new_secret(&shell, "--tls-dir bob");
    let request = rpc::RedeemLoginLinkRequest { secret, public_key: key.request().public_key };
    let meta =
        tidewater_client::Cluster::builder().endpoints(cluster.endpoints()).build().expect("valid");
    let runtime = tidewater_base::process::runtime().expect("a runtime");
    let login = runtime.block_on(meta.redeem_login_link(request)).expect("redeemed");
    let issued = login.certificate.expect("a certificate");
    shell.run("mkdir kept");
    key.write(&cluster.directory().join("kept"), &issued.trusted, &issued.pem).expect("written");
    run(&shell, "tidewater volume list --tls-dir kept");
    for lasting in ["console login", "cert issue eve --role admin --out eve"] {
        assert_eq!(shell.code_of(&format!("tidewater {lasting} --tls-dir kept")), Some(4));
    }

    let unused = new_secret(&shell, "--tls-dir bob");
    run(&shell, "tidewater cert revoke --cert bob/client-cert.pem");
    assert_ne!(client.call("start/volume-create", &new_volume("revoked")).0, 200);
    assert_eq!(client.call("login/begin", &json!({ "secret": unused })).0, 409);
    client.await_logout();
    shell.await_code("! tidewater volume list --tls-dir kept", 0);
    for kind in ["console-action", "volume-created"] {
        assert_eq!(actors(&shell, kind), ["admin:bob"], "{kind}");
    }
}

#[test]
fn without_tls_actions_still_need_a_login_the_own_site_and_known_fields() {
    let (_cluster, mut shell) = cluster(1);
    shell.set("USER", "carol");
    for flags in ["--url http://tide.example", "--url tide", "--valid-for 2h", "--session 2d"] {
        assert_eq!(shell.code_of(&format!("tidewater console login {flags}")), Some(2), "{flags}");
    }
    let mut client = Client::start(&mut shell, "--allow-host tide.example");
    assert_eq!(client.call("start/volume-create", &new_volume("anonymous")).0, 403);
    client.log_in(&shell, "");
    client.act("volume-create", &new_volume("v")).expect("created");

    let link = json!({ "secret": new_secret(&shell, "") });
    let other_port = format!("http://127.0.0.1:{}", shell.port());
    for headers in [
        &[][..],
        &[("origin", other_port.as_str())],
        &[("origin", client.origin.as_str()), ("sec-fetch-site", "same-site")],
        &[("origin", "http://tide.example"), ("host", "tide.example")],
    ] {
        assert_eq!(
            client.send("start/volume-create", headers, &new_volume("w")).0,
            403,
            "{headers:?}"
        );
        assert_eq!(client.send("login/begin", headers, &link).0, 403, "{headers:?}");
    }
    run(&shell, "tidewater backup create v --repo unlisted");
    for (path, body, status) in [
        ("start/volume-create", Value::Null, 405),
        ("start/volume-export", json!({}), 404),
        ("start/volume-create", json!([]), 400),
        (
            "start/volume-create",
            json!({ "name": "w", "size": "1MiB", "key-file": "password" }),
            400,
        ),
        ("start/volume-delete", json!({ "volume": "v" }), 400),
        ("start/volume-delete?volume=99", json!({ "volume": "v", "yes": "v" }), 409),
        ("start/snapshot-create", json!({ "volume": "v", "snapshot": "x@y" }), 400),
        ("start/volume-delete", json!({ "volume": "v", "yes": "w" }), 400),
        ("start/volume-delete", json!({ "volume": "v", "dry-run": "on" }), 400),
        ("start/backup-restore", json!({ "backup": "v", "name": "w", "repo": "unlisted" }), 400),
        (
            "start/policy-create",
            json!({ "policy": "p", "schedule": "1h", "repo": "unlisted" }),
            400,
        ),
        ("backups?repo=unlisted", Value::Null, 400),
    ] {
        assert_eq!(client.call(path, &body).0, status, "{path} {body}");
    }

    client.call("login/end", &json!({}));
    assert_eq!(client.call("start/volume-create", &new_volume("late")).0, 403);
    client.log_in(&shell, "--session 1s");
    client.await_logout();
    let actors = actors(&shell, "console-action");
    assert!(matches!(&actors[..], [only] if only.starts_with("carol@")), "{actors:?}");
}
