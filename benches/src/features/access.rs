//! Measures the checks that a new connection without a certificate passes. An open connection passes none.

use std::{
    net::{TcpListener, TcpStream},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    thread,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use rustix::{
    process::{Gid, Uid, geteuid},
    thread::{set_thread_gid, set_thread_uid},
};
use tidewater_proto::{
    tls::Caller,
    users::{self, Users},
};

use crate::table::{
    self,
    Column::{Left, Right},
    print_row,
};

/// The id of the user `nobody`, and of its primary group.
const NOBODY: u32 = 65_534;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Checks of each kind
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    checks: u32,
}

/// The client's and the server's end of a connection.
type Pair = (OwnedFd, OwnedFd);

pub(super) fn run(args: &Args) -> anyhow::Result<()> {
    ensure!(geteuid().is_root(), "connecting as another user needs root");
    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    let users = Users { group: Some(NOBODY), remote: false };
    println!("{}", table::header(&[Left("check"), Right("median"), Right("p99"), Right("target")]));
    for (transport, connect) in [("TCP", tcp as fn() -> _), ("Unix socket", unix)] {
        let own = connect()?;
        let member = as_nobody(connect)?;
        for (who, (_client, server)) in [("the server's user", &own), ("a group's member", &member)]
        {
            measure(&format!("{transport}: admitting {who}"), args.checks, || {
                let caller = runtime.block_on(users.admit(server.as_fd()))?;
                ensure!(caller == Caller::Trusted, "{caller:?}");
                Ok(())
            })?;
        }
        // Root does not check its servers.
        as_nobody(|| {
            let name = format!("{transport}: a client checks its server");
            measure(&name, args.checks, || Ok(users::check_server(own.0.as_fd())?))
        })?;
    }
    Ok(())
}

fn tcp() -> anyhow::Result<Pair> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    Ok((client.into(), listener.accept()?.0.into()))
}

fn unix() -> anyhow::Result<Pair> {
    let (client, server) = UnixStream::pair()?;
    Ok((client.into(), server.into()))
}

/// Linux keeps the user for each thread.
fn as_nobody<T: Send>(work: impl FnOnce() -> anyhow::Result<T> + Send) -> anyhow::Result<T> {
    let switched = || {
        set_thread_gid(Gid::from_raw(NOBODY))?;
        set_thread_uid(Uid::from_raw(NOBODY))?;
        work()
    };
    thread::scope(|scope| scope.spawn(switched).join().ok()).context("the thread panicked")?
}

fn measure(name: &str, count: u32, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut times = Vec::new();
    for _ in 0..count {
        let began = Instant::now();
        check()?;
        times.push(began.elapsed());
    }
    times.sort_unstable();
    let percentile = |percent: usize| format!("{:.1?}", times[times.len() * percent / 100]);
    print_row![name, percentile(50), percentile(99), "1 ms"];
    Ok(())
}
