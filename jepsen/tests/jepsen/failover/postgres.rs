//! PostgreSQL, with its data and its WAL on separate volumes, keeps every acknowledged row.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Read as _, Write as _},
    net::{SocketAddr, TcpStream},
    process::Command,
    sync::{Arc, Mutex},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::stage::{LIMIT, META, PROGRAM, STORAGE, Stage, run, until};

#[derive(Clone, Copy, Debug)]
enum Fault {
    KillAgent,
    PauseAgent,
    Isolate,
    LoseStorage,
    LoseMeta,
    Switchover,
}

/// A connection that speaks PostgreSQL's simple query protocol.
struct Client(TcpStream);

impl Client {
    fn connect(address: SocketAddr) -> io::Result<Self> {
        let mut client = Self(TcpStream::connect(address)?);
        client.0.set_read_timeout(Some(LIMIT))?;
        client.exchange(b"", b"\0\x03\0\0user\0postgres\0\0")?;
        Ok(client)
    }

    fn query(&mut self, sql: &str) -> io::Result<Vec<String>> {
        self.exchange(b"Q", format!("{sql}\0").as_bytes())
    }

    /// Sends a message, and returns the rows of one column that arrive before `ReadyForQuery`.
    fn exchange(&mut self, tag: &[u8], body: &[u8]) -> io::Result<Vec<String>> {
        self.0.write_all(&[tag, &(body.len() as u32 + 4).to_be_bytes(), body].concat())?;
        let mut rows = Vec::new();
        loop {
            let mut head = [0; 5];
            self.0.read_exact(&mut head)?;
            let [tag, len @ ..] = head;
            let mut body = vec![0; u32::from_be_bytes(len) as usize - 4];
            self.0.read_exact(&mut body)?;
            match tag {
                b'D' => rows.push(String::from_utf8_lossy(&body[6..]).into_owned()),
                b'E' => return Err(io::Error::other(String::from_utf8_lossy(&body))),
                b'Z' => return Ok(rows),
                _ => {}
            }
        }
    }
}

/// Inserts rows until the test drops its reference to `acknowledged`.
fn insert(address: SocketAddr, acknowledged: &Arc<Mutex<Vec<u64>>>) {
    let mut id = 0;
    while Arc::strong_count(acknowledged) > 1 {
        thread::sleep(Duration::from_millis(20));
        let Ok(mut client) = Client::connect(address) else { continue };
        while Arc::strong_count(acknowledged) > 1 {
            id += 1;
            if client.query(&format!("INSERT INTO rows VALUES ({id}, repeat('x', 500))")).is_err() {
                break;
            }
            acknowledged.lock().expect("not poisoned").push(id);
            thread::sleep(Duration::from_millis(5));
        }
    }
}

fn survives(faults: &[Fault]) {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let bin = versions.map(|version| version.path().join("bin")).max().unwrap_or_default();
    let bin = bin.display();
    let Some(mut stage) = Stage::start(&[&format!("{bin}/postgres")]) else { return };
    let data = stage.path("data");
    let wal = stage.path("wal");
    let script = format!(
        "as='setpriv --reuid postgres --regid postgres --init-groups'; cd /
        if [ ! -e {data}/db ]; then
          chown postgres {data} {wal}
          $as {bin}/initdb -D {data}/db -X {wal}/db --wal-segsize 1 --data-checksums -A trust --no-sync --no-locale
          sync -f {data} {wal}
        fi
        exec $as {bin}/postgres -D {data}/db -k '' -h 127.0.0.1 -c shared_buffers=8MB \
          -c dynamic_shared_memory_type=sysv -c recovery_init_sync_method=syncfs"
    );
    let flags = format!(
        "--tcp=sql=127.0.0.1:5432|--check={bin}/pg_isready -h 127.0.0.1|--stop-signal=INT|--unhealthy-after=1m"
    );
    let mut program =
        stage.deploy(&["data", "wal"], "tcp = ['sql']\nmax_failovers = 100", &flags, &script);
    let address = stage.redirect("--tcp=sql", None);
    let query = |sql| Client::connect(address).and_then(|mut client| client.query(sql)).expect(sql);
    query("CREATE TABLE rows (id bigint PRIMARY KEY, filler text)");

    let acknowledged = Arc::new(Mutex::new(Vec::new()));
    let shared = Arc::clone(&acknowledged);
    let writer = thread::spawn(move || insert(address, &shared));
    let progress = || {
        let count = || acknowledged.lock().expect("not poisoned").len();
        let wanted = count() + 20;
        until("more rows", || if count() >= wanted { Ok(()) } else { Err(count().to_string()) });
    };
    for &fault in faults {
        progress();
        let active = program.active_instance.clone();
        let began = Instant::now();
        match fault {
            Fault::KillAgent => drop(stage.agents.remove(&active)),
            Fault::PauseAgent => stage.agents[&active].signal(Signal::STOP).expect("paused"),
            Fault::Isolate => stage.isolate_fully(&active),
            Fault::LoseStorage => stage.isolate(&active, &STORAGE),
            Fault::LoseMeta => stage.isolate(&active, &[META]),
            Fault::Switchover => drop(stage.tidewater(&["program", "switchover", PROGRAM])),
        }
        assert_ne!(stage.serving(program.generation, 0).active_instance, active);
        eprintln!("{fault:?}: serving again after {:.1?}", began.elapsed());
        progress();
        stage.heal();
        match stage.agents.get(&active) {
            Some(agent) => agent.signal(Signal::CONT).expect("resumed"),
            None => stage.start_agent(&active),
        }
        program = stage.serving(program.generation, 1);
        assert_eq!(stage.processes(&active), [], "the old instance still runs");
    }
    progress();
    let ids: BTreeSet<_> =
        acknowledged.lock().expect("not poisoned").iter().map(u64::to_string).collect();
    drop(acknowledged);
    writer.join().expect("no panic");

    let stored: BTreeSet<_> = query("SELECT id FROM rows").into_iter().collect();
    let lost: Vec<_> = ids.difference(&stored).collect();
    assert!(lost.is_empty(), "acknowledged rows are lost: {lost:?}");
    let mut amcheck = Command::new(format!("{bin}/pg_amcheck"));
    amcheck.args(["-h", "127.0.0.1", "-p", &address.port().to_string(), "-U", "postgres"]);
    run(amcheck.args(["--install-missing", "--heapallindexed", "--parent-check", "postgres"]));
    stage.tidewater(&["program", "stop", PROGRAM]);
    stage.check_file_system("data");
    stage.check_file_system("wal");
}

#[test]
fn postgresql_keeps_acknowledged_rows_through_a_kill_a_pause_and_lost_storage() {
    survives(&[Fault::KillAgent, Fault::PauseAgent, Fault::LoseStorage]);
}

#[test]
#[ignore = "long; `make jepsen` runs it"]
fn postgresql_keeps_acknowledged_rows_through_twenty_faults() {
    use Fault::{Isolate, KillAgent, LoseMeta, LoseStorage, PauseAgent, Switchover};
    let kinds = [KillAgent, PauseAgent, Isolate, Switchover, LoseStorage, KillAgent, LoseMeta];
    survives(&kinds.repeat(3));
}
