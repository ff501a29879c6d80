//! Other users and other hosts against a cluster without TLS.

use std::fs;

use bytes::BytesMut;
use tidewater_cli::harness::ScratchDir;
use tidewater_proto::{
    frame::{self, Frame},
    rpc,
};

use crate::{
    shell::{Background, Shell},
    tool::{can_mount, have, skip},
};

const ROOT: u32 = 0;
const OWNER: u32 = 60_001;
const OTHER: u32 = 60_002;
/// A member of the groups `admins` and `viewers`.
const ADMIN: u32 = 60_003;
/// A member of the group `guests`.
const GUEST: u32 = 60_004;

const UP: &str = "tidewater up --dir data --servers 1 --capacity 256MiB";
/// Lets a command past its own check of the server, so that the server decides.
const TRUSTING: &str = "TIDEWATER_SERVER_USERS=owner tidewater";
const READ: &str = "qemu-io -r -f raw -c 'read -P 7 0 64k'";

/// Sends standard input to a port or a Unix socket, and prints the reply.
const ASK: &str = r#"
import re, socket, sys
target, request = sys.argv[1], sys.stdin.buffer.read()
peer = socket.socket(socket.AF_INET if target.isdigit() else socket.AF_UNIX)
peer.connect(("127.0.0.1", int(target)) if target.isdigit() else re.sub("^@", "\0", target))
peer.sendall(request)
if not target.isdigit():
    peer.shutdown(socket.SHUT_WR)
sys.stdout.buffer.write(peer.makefile("rb").read())
"#;

/// Takes the abstract address of the first shard, and prints the number of bytes that each connection delivers.
const SQUAT: &str = r#"
import socket
listener = socket.socket(socket.AF_UNIX)
listener.bind("\0tidewater/127.0.0.1:7411")
listener.listen()
print("bound", flush=True)
while True:
    print(len(listener.accept()[0].recv(4096)), flush=True)
"#;

/// A network namespace with its own user database, in which the default ports are free.
struct Machine {
    namespaces: Background,
    shell: Shell,
    _directory: ScratchDir,
}

impl Machine {
    fn new() -> Option<Self> {
        if !have(&["unshare", "nsenter", "setpriv", "ip", "python3", "qemu-io"]) {
            return None;
        }
        if !rustix::process::geteuid().is_root() {
            skip("changing users needs root");
            return None;
        }
        let directory = ScratchDir::create(None).expect("a directory");
        let names = [("owner", OWNER), ("other", OTHER), ("admin", ADMIN), ("guest", GUEST)];
        let users = [("root", ROOT)].into_iter().chain(names);
        let passwd: Vec<_> = users.map(|(name, id)| format!("{name}:x:{id}:{id}::/:\n")).collect();
        let mut hello = BytesMut::new();
        frame::encode(&Frame::Hello(rpc::Hello::default()), &mut hello);
        for (name, contents) in [
            ("passwd", passwd.concat().as_bytes()),
            ("group", b"admins:x:60101:admin\nviewers:x:60102:admin\nguests:x:60103:guest\n"),
            ("ask.py", ASK.as_bytes()),
            ("squat.py", SQUAT.as_bytes()),
            ("hello", &hello[..]),
        ] {
            fs::write(directory.path().join(name), contents).expect("written");
        }
        let shell = Shell::new(directory.path());
        shell.run(&format!("chown {OWNER} .; head -c 1M /dev/zero | tr '\\0' '\\7' >disk.raw"));
        let namespaces = shell.start(
            "unshare --net --mount sh -ec 'mount --bind passwd /etc/passwd; mount --bind group /etc/group
             ip link set lo up; touch entered; exec sleep 600'",
        );
        shell.await_code("test -e entered", 0);
        Some(Self { namespaces, shell, _directory: directory })
    }

    /// The capability lets the user read the binary and its libraries, wherever they were built.
    fn command(&self, user: u32, text: &str) -> String {
        format!(
            "nsenter --net --mount --target {} --wd=. setpriv --reuid {user} --regid {user} --init-groups \
             --inh-caps +dac_read_search --ambient-caps +dac_read_search \
             env -u TIDEWATER_ENDPOINT -u TIDEWATER_TLS_DIR TIDEWATER_META_NODES_DIR= RUST_LOG=info {text}",
            self.namespaces.pid()
        )
    }

    fn run(&self, user: u32, text: &str) {
        self.shell.run(&self.command(user, text));
    }

    /// Asserts that the command prints `wanted`, whatever its exit code.
    fn prints(&self, user: u32, text: &str, wanted: &str) {
        let before = self.shell.printed().len();
        self.shell.run(&format!(
            "{{ {} || true; }} 2>&1 | tr -cd '[:print:]\\n'",
            self.command(user, text)
        ));
        let printed = self.shell.printed();
        assert!(printed[before..].contains(wanted), "user {user}: {text}\n{printed}");
    }

    fn get(&self, user: u32, port: u16, path: &str, wanted: &str) {
        let request = format!("GET {path} HTTP/1.1\\r\\nHost: localhost\\r\\n\\r\\n");
        self.prints(user, &format!("python3 ask.py {port} < <(printf '{request}')"), wanted);
    }

    fn up(&self, command: &str) -> Background {
        self.shell.run("rm -f up.log");
        let running = self.shell.start(&self.command(OWNER, &format!("{command} >up.log 2>&1")));
        self.shell.await_code("grep -qs 'is ready' up.log", 0);
        running
    }

    fn import(&self, flags: &str) {
        self.run(
            OWNER,
            &format!("tidewater volume import disk.raw disk --replicas 1 --timeout 1m {flags}"),
        );
    }

    fn assert_exports(&self, user: u32, tidewater: &str) {
        self.run(user, &format!("{tidewater} volume export disk - --timeout 1m | cmp - disk.raw"));
    }

    /// An admitted client gets as far as the check of its cluster.
    fn assert_shard_admits(&self, user: u32, is_admitted: bool) {
        let wanted = if is_admitted { "another cluster" } else { "admin-group" };
        for address in ["7411", "@tidewater/127.0.0.1:7411"] {
            self.prints(user, &format!("python3 ask.py {address} <hello"), wanted);
        }
    }
}

#[test]
fn every_listener_of_up_admits_only_root_and_its_owner() {
    let Some(machine) = Machine::new() else { return };
    let _up = machine.up(UP);
    machine.import("");
    for user in [OWNER, ROOT] {
        machine.assert_exports(user, "tidewater");
        machine.assert_shard_admits(user, true);
        machine.run(user, &format!("{READ} nbd://127.0.0.1/disk"));
        machine.get(user, 7480, "/api/volumes", "200 OK");
        machine.get(user, 7490, "/metrics", "tidewater_build_info");
    }
    machine.prints(OTHER, "tidewater volume list", "the server belongs to user 60001");
    machine.prints(
        OTHER,
        &format!("{TRUSTING} volume delete disk --yes"),
        "user 60002 has no certificate",
    );
    machine.assert_shard_admits(OTHER, false);
    machine.prints(OTHER, &format!("{READ} nbd://127.0.0.1/disk"), "nbd-group");
    machine.get(OTHER, 7480, "/api/volumes", "403 Forbidden");
    for port in 7490..=7492 {
        machine.get(OTHER, port, "/metrics", "403 Forbidden");
    }

    // A login admits the browser of any user.
    machine.run(OWNER, "tidewater console login | sed 's|.*/||' >secret");
    let begin = r#"body="{\"secret\":\"$(cat secret)\"}"
        printf 'POST /api/login/begin HTTP/1.1\r\nHost: localhost\r\nOrigin: http://localhost\r\nContent-Length: %s\r\n\r\n%s' \
            ${#body} "$body" >request"#;
    machine.shell.run(begin);
    machine.run(OTHER, "python3 ask.py 7480 <request | grep -oE '[0-9a-f]{64}' >token");
    machine.shell.run(
        r"printf 'GET /api/volumes HTTP/1.1\r\nHost: localhost\r\nX-Tidewater-Login: %s\r\n\r\n' $(cat token) >request",
    );
    machine.prints(OTHER, "python3 ask.py 7480 <request", "200 OK");

    machine.shell.run("install -m 0644 /dev/null old.raw");
    machine.run(ROOT, "tidewater volume export disk new.raw");
    machine.run(ROOT, "tidewater volume export disk old.raw --overwrite");
    machine.run(ROOT, "tidewater volume export disk - >redirected.raw");
    machine
        .shell
        .run("stat -c %a {new,old,redirected}.raw data/*.{log,toml} | uniq | diff - <(echo 600)");
}

#[test]
fn a_group_is_admitted_only_by_its_own_listeners() {
    let Some(machine) = Machine::new() else { return };
    let groups = "TIDEWATER_ADMIN_GROUP=admins TIDEWATER_NBD_GROUP=guests \
                  TIDEWATER_CONSOLE_GROUP=viewers TIDEWATER_METRICS_GROUP=60102";
    let _up = machine.up(&format!("{groups} {UP}"));
    machine.import("");
    machine.assert_exports(ADMIN, TRUSTING);
    machine.assert_shard_admits(ADMIN, true);
    machine.prints(ADMIN, &format!("{READ} nbd://127.0.0.1/disk"), "nbd-group");
    machine.run(GUEST, &format!("{READ} nbd://127.0.0.1/disk"));
    machine.prints(
        GUEST,
        &format!("{TRUSTING} volume list"),
        "admin-group to a group of user 60004",
    );
    machine.assert_shard_admits(GUEST, false);
    for (port, path) in [(7480, "/api/volumes"), (7490, "/metrics")] {
        machine.get(ADMIN, port, path, "200 OK");
        machine.get(GUEST, port, path, "403 Forbidden");
    }

    // The mode lets everyone connect, so only the gateway's own check refuses.
    machine.run(OWNER, "tidewater snapshot create disk@s");
    let gateway = "tidewater gateway run --export-all --unix nbd.sock --vhost-user-dir v --unix-group guests \
                   --unix-mode 0666 --metrics-listen 127.0.0.1:7600";
    let _gateway = machine.shell.start(&machine.command(ROOT, gateway));
    let read = format!("{READ} 'nbd+unix:///disk@s?socket=nbd.sock'");
    machine.shell.await_code(&machine.command(GUEST, &read), 0);
    machine.prints(OTHER, &read, "unix-group");
    machine.prints(OTHER, "python3 ask.py v/control < <(printf disk@s)", "unix-group");
    machine.run(GUEST, "python3 ask.py v/control < <(printf disk@s)");
    // This is VHOST_USER_GET_FEATURES.
    let features = r"python3 ask.py v/disk* < <(printf '\1\0\0\0\1\0\0\0\0\0\0\0')";
    machine.shell.code_of(&machine.command(OTHER, &format!("{features} >reply")));
    machine.shell.run("test ! -s reply");
    machine.shell.await_code("grep -aq 'vhost-user connection ended.*user 60002' log", 0);
    // The operator has chosen this address.
    machine.get(OTHER, 7600, "/metrics", "200 OK");
}

#[test]
fn a_user_who_takes_a_shards_abstract_address_receives_nothing() {
    let Some(machine) = Machine::new() else { return };
    let _squatter = machine.shell.start(&machine.command(OTHER, "python3 squat.py >received"));
    machine.shell.await_code("grep -qs bound received", 0);
    let _up = machine.up(UP);
    machine.import("");
    machine.assert_exports(ROOT, "tidewater");
    machine.shell.run("uniq received | diff - <(echo bound; echo 0)");
}

#[test]
fn plaintext_beyond_loopback_needs_the_setting() {
    let Some(machine) = Machine::new() else { return };
    let neighbour = machine.shell.start("unshare --net sh -ec 'touch started; exec sleep 600'");
    machine.shell.await_code("test -e started", 0);
    let remote = format!("nsenter --net --target {}", neighbour.pid());
    machine.run(
        ROOT,
        &format!("ip link add near up type veth peer name far netns {}", neighbour.pid()),
    );
    machine.run(ROOT, "ip address add 10.9.0.1/24 dev near");
    machine
        .shell
        .run(&format!("{remote} sh -ec 'ip link set far up; ip address add 10.9.0.2/24 dev far'"));

    let refusal = "TIDEWATER_ALLOW_PLAINTEXT=1";
    for command in [
        &format!("{UP} --listen 10.9.0.1:7400"),
        "tidewater up --dir second --nbd-listen 0.0.0.0:10809 --capacity 256MiB",
        "tidewater meta run --id 1 --data-dir m --listen 10.9.0.1:7400",
        "tidewater chunkserver run --data-dir c --shard-listen 10.9.0.1:7411",
        "tidewater gateway run --export-all --listen [::]:10809",
    ] {
        machine.prints(OWNER, command, refusal);
    }
    machine.shell.run("test ! -e data/meta*.toml");

    let up = machine.up(&format!("{refusal} {UP} --listen 10.9.0.1:7400"));
    let endpoint = "--endpoint 10.9.0.1:7400";
    machine.import(endpoint);
    machine.assert_exports(ROOT, &format!("{remote} tidewater {endpoint}"));
    machine.prints(
        OTHER,
        &format!("{TRUSTING} volume list {endpoint}"),
        "user 60002 has no certificate",
    );
    assert!(up.stop().success());
    // An existing directory gets no exception.
    machine.prints(OWNER, UP, refusal);
}

#[test]
fn a_gate_without_tls_admits_only_root_and_its_group() {
    let Some(machine) = Machine::new().filter(|_| can_mount()) else { return };
    let _up = machine.up(UP);
    machine.shell.run(r#"printf 'name = "app"\ntcp = ["web"]' >app.toml"#);
    machine.run(OWNER, "tidewater cluster set --default-replicas 1");
    machine.run(OWNER, "tidewater program apply app.toml");
    let agent = |flags: &str| {
        format!(
            "tidewater agent run app --instance a {flags} --tcp web=127.0.0.1:8080 -- \
             python3 -m http.server --bind 127.0.0.1 8080"
        )
    };
    machine.run(ROOT, "ip address add 10.9.0.1/32 dev lo");
    machine.prints(ROOT, &agent("--listen 10.9.0.1:7440"), "TIDEWATER_ALLOW_PLAINTEXT=1");

    let start = |user, text: &str| machine.shell.start(&machine.command(user, text));
    let _redirector =
        start(OWNER, "tidewater redirector run app --tcp web=127.0.0.1:8000 --wait 2m");
    let refusing = start(ROOT, &agent("2>agent.log"));
    machine.shell.await_code("grep -s 'user 60001 has no certificate.*gate-group' agent.log", 0);
    refusing.stop();
    let _admitting = start(ROOT, &agent("--gate-group 60001"));
    machine.get(OTHER, 8000, "/", "200 OK");
}

#[test]
fn a_command_line_cannot_hold_the_history_databases_password() {
    let flags = ["meta", "run", "--history-url", "http://tw:secret@127.0.0.1:1"];
    let ran = crate::binary::tidewater(&flags);
    assert!(ran.code == 2 && ran.stderr.contains("every user can read"), "{}", ran.stderr);
}
