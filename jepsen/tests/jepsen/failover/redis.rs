//! Redis with `appendfsync always`: no stale reads from an isolated instance, and no needless failovers.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    thread,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use tidewater_proto::rpc;

use super::stage::{LIMIT, META, Stage, until};

const REDIS: &str = "/usr/bin/redis-server";

struct Client(BufReader<TcpStream>);

impl Client {
    fn connect(address: SocketAddr, timeout: Duration) -> Self {
        let stream = TcpStream::connect(address).expect("connects");
        stream.set_read_timeout(Some(timeout)).expect("set");
        Self(BufReader::new(stream))
    }

    fn send(&mut self, command: &str) -> io::Result<()> {
        self.0.get_mut().write_all(format!("{command}\r\n").as_bytes())
    }

    /// Reads an integer, or a bulk string that holds one.
    fn receive(&mut self) -> io::Result<u64> {
        let mut line = String::new();
        self.0.read_line(&mut line)?;
        if line.starts_with('$') {
            line.clear();
            self.0.read_line(&mut line)?;
        }
        line.trim_start_matches(':').trim().parse().map_err(|_| io::Error::other(line))
    }

    fn call(&mut self, command: &str) -> io::Result<u64> {
        self.send(command).and_then(|()| self.receive())
    }
}

fn deploy(stage: &mut Stage, definition: &str) -> rpc::SupervisedProgram {
    let script = format!(
        "exec {REDIS} --bind 127.0.0.1 --dir {} --appendonly yes --appendfsync always --save ''",
        stage.path("data")
    );
    let flags = "--tcp=kv=127.0.0.1:6379|--check=redis-cli dbsize >/dev/null && test $(redis-cli ping) = PONG|--unhealthy-after=1m";
    stage.deploy(
        &["data"],
        &format!("tcp = ['kv']\nmax_failovers = 100\n{definition}"),
        flags,
        &script,
    )
}

/// One client increments a counter and another reads it, so the history is linearizable exactly if every read
/// returns a value that the counter had at some time during the read.
fn stays_linearizable(rounds: usize) {
    let Some(mut stage) = Stage::start(&[REDIS]) else { return };
    let mut program = deploy(&mut stage, "");
    let address = stage.redirect("--tcp=kv", None);
    let beside = ["a", "b"].map(|instance| stage.redirect("--tcp=kv", Some(instance)));
    let mut value = 0;
    let mut increment = || {
        let mut writer = until("a connection", || {
            let mut writer = Client::connect(address, LIMIT);
            writer.call("DBSIZE").map(|_| writer).map_err(|error| error.to_string())
        });
        value += 1;
        assert_eq!(writer.call("INCR n").expect("increments"), value);
        value
    };
    for _ in 0..rounds {
        let active = program.active_instance.clone();
        let isolated = beside[usize::from(active == "b")];
        let before = increment();
        let mut readers = [(); 2].map(|()| Client::connect(isolated, LIMIT));
        for reader in &mut readers {
            assert_eq!(reader.call("GET n").expect("reads"), before);
        }
        // No write reaches the isolated Redis, so it never blocks and would answer from memory indefinitely.
        stage.isolate_fully(&active);
        stage.serving(program.generation, 0);
        let after = increment();
        let [early, late] = &mut readers;
        early.0.get_ref().set_read_timeout(Some(Duration::from_secs(1))).expect("set");
        late.send("GET n").expect("sends");
        let stale = early.call("GET n");
        assert!(
            stale.is_err(),
            "read {stale:?} from the old instance after {after} was acknowledged"
        );
        let is_redis = |(_, line): &(u32, String)| line.starts_with(REDIS);
        assert!(
            stage.processes(&active).iter().any(is_redis),
            "the old instance was still running"
        );

        stage.heal();
        let held = late.receive();
        assert!(
            held.as_ref().is_err_and(|e| e.kind() == io::ErrorKind::ConnectionReset),
            "{held:?}"
        );
        let read =
            || Client::connect(isolated, LIMIT).call("GET n").map_err(|error| error.to_string());
        assert_eq!(until("a read through the healed redirector", read), after);
        program = stage.serving(program.generation, 1);
    }
}

#[test]
fn redis_is_linearizable_for_a_client_isolated_with_the_old_instance() {
    stays_linearizable(1);
}

#[test]
#[ignore = "long; `make jepsen` runs it"]
fn redis_is_linearizable_through_ten_isolations() {
    stays_linearizable(10);
}

fn rides_out(outage: Duration) {
    let Some(mut stage) = Stage::start(&[REDIS]) else { return };
    let program = deploy(&mut stage, "dead_after = '5s'");
    let address = stage.redirect("--tcp=kv", None);
    let mut value = 0;
    let mut increment = |client: &mut Client, time: Duration| {
        let began = Instant::now();
        while began.elapsed() < time {
            value += 1;
            assert_eq!(client.call("INCR n").expect("no error"), value);
            thread::sleep(Duration::from_millis(20));
        }
    };
    let mut client = Client::connect(address, LIMIT);
    let moment = Duration::from_millis(200);
    increment(&mut client, moment);

    stage.cluster.kill(META).expect("killed");
    increment(&mut client, outage);
    // Without meta, a redirector starts from its state file, and a crashed program restarts in place.
    let second = stage.redirect("--tcp=kv", None);
    stage.signal(&program.active_instance, Signal::KILL, |line| line.starts_with(REDIS));
    assert!(client.receive().is_err());
    // The exiting process closes its listener after this connection, so it may accept the next one and then reset it.
    client = Client::connect(second, LIMIT);
    if client.call("GET n").is_err() {
        client = Client::connect(second, LIMIT);
    }
    increment(&mut client, moment);
    stage.cluster.restart(META).expect("restarted");
    stage.serving(0, 1);

    // The killed chunkserver is the primary that renews the lease.
    let request = rpc::GetVolumeRequest { name: "data".to_owned() };
    let volume =
        stage.cluster.block_on(stage.cluster.control().get_volume(request)).expect("exists");
    let segment = stage.cluster.segments(volume.id).expect("listed").remove(0);
    let primary =
        segment.members.iter().find(|member| member.replica == segment.primary).expect("a primary");
    let daemon = stage.cluster.daemon_of(primary.server).expect("listed").expect("a daemon");
    stage.cluster.kill(daemon).expect("killed");
    increment(&mut client, outage);
    assert_eq!(stage.serving(0, 1).generation, program.generation);
}

#[test]
fn losing_meta_or_a_chunkserver_causes_no_error_and_no_failover() {
    rides_out(Duration::from_secs(7));
}

#[test]
#[ignore = "long; `make jepsen` runs it"]
fn losing_meta_or_a_chunkserver_for_a_minute_causes_no_failover() {
    rides_out(Duration::from_mins(1));
}
