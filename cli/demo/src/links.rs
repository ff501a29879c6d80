//! TCP relays that delay the traffic of chosen chunkservers, as the links to another zone do.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    ops::RangeInclusive,
    os::fd::AsFd as _,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant},
};

use futures::FutureExt as _;
use tidewater_base::failure::{Code, Failure};
use tidewater_launcher::{Host, Relay};
use tidewater_proto::{tls::Caller, units::Span, users::Users};

const DELAY_DEFAULT: Duration = Duration::from_millis(1);
/// A relay itself takes a good part of the lower bound.
const DELAYS: RangeInclusive<Duration> = Duration::from_micros(500)..=Duration::from_millis(20);
const PINGS: usize = 101;

/// Validates `--link-delay`, and applies its default.
pub(super) fn checked_delay(given: Option<Span>, is_used: bool) -> Result<Duration, Failure> {
    let cause = match given {
        None => return Ok(DELAY_DEFAULT),
        Some(_) if !is_used => "only the zones scenario takes --link-delay".to_owned(),
        Some(Span(delay)) if DELAYS.contains(&delay) => return Ok(delay),
        Some(_) => {
            format!(
                "--link-delay must be from {} to {}",
                Span(*DELAYS.start()),
                Span(*DELAYS.end())
            )
        }
    };
    Err(Failure::new(Code::Usage, cause))
}

/// One relay address per chunkserver. The relays use threads, because tokio's timers round up to a millisecond, and run
/// until the process exits.
#[derive(Debug)]
pub(super) struct Links {
    /// The index of the one server that is reached without delay.
    near: Arc<AtomicUsize>,
    /// The time for which a relay holds back each reply.
    pause: Duration,
    /// The measured time that a delayed relay adds to a round trip.
    pub(super) added: Duration,
}

impl Links {
    /// Links that add `delay` to a round trip, including the relay's own cost and the lateness of its timer.
    pub(super) fn calibrated(delay: Duration) -> io::Result<Self> {
        let direct = round_trip(None)?;
        let added = |pause| Ok::<_, io::Error>(round_trip(Some(pause))?.saturating_sub(direct));
        let pause = delay.saturating_sub(added(delay)?.saturating_sub(delay));
        Ok(Self { near: Arc::default(), pause, added: added(pause)? })
    }

    pub(super) fn host(index: usize) -> Host {
        let address = Ipv4Addr::new(127, 0, 2, 1 + index as u8).into();
        Host { address, listens: Some(Ipv4Addr::LOCALHOST.into()), namespace: None }
    }

    pub(super) fn set_near(&self, index: usize) {
        self.near.store(index, Relaxed);
    }
}

impl Relay for Links {
    fn open(&self, from: SocketAddr, to: SocketAddr) -> io::Result<()> {
        let listener = TcpListener::bind(from)?;
        let near = Arc::clone(&self.near);
        let pause = self.pause;
        let pause = move || {
            if Self::host(near.load(Relaxed)).address == from.ip() { Duration::ZERO } else { pause }
        };
        let accept = move || {
            for client in listener.incoming().flatten().filter(is_admitted) {
                // Dropping the connection shows the client that the server is not up yet.
                drop(
                    TcpStream::connect(to).and_then(|server| join(&client, &server, pause.clone())),
                );
            }
        };
        thread::Builder::new().spawn(accept).map(drop)
    }
}

/// The server sees only the relay's user, so the relay checks the client. Without a group, the check does not wait.
fn is_admitted(client: &TcpStream) -> bool {
    matches!(Users::default().admit(client.as_fd()).now_or_never(), Some(Ok(Caller::Trusted)))
}

/// Relays between two connections. Only replies are delayed, because one sleep is more accurate than two.
fn join(
    client: &TcpStream,
    server: &TcpStream,
    pause: impl Fn() -> Duration + Send + 'static,
) -> io::Result<()> {
    forward(client, server, Duration::default)?;
    forward(server, client, pause)
}

fn forward(
    input: &TcpStream,
    output: &TcpStream,
    pause: impl Fn() -> Duration + Send + 'static,
) -> io::Result<()> {
    output.set_nodelay(true)?;
    let mut input = input.try_clone()?;
    let mut output = output.try_clone()?;
    let copy = move || {
        let mut buffer = vec![0; 256 << 10];
        while let Ok(length @ 1..) = input.read(&mut buffer) {
            thread::sleep(pause());
            if output.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        drop(output.shutdown(Shutdown::Both));
    };
    thread::Builder::new().spawn(copy).map(drop)
}

/// The median round-trip time to an echo server, directly or through a relay with this pause.
fn round_trip(pause: Option<Duration>) -> io::Result<Duration> {
    let connected = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        Ok::<_, io::Error>((TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0))
    };
    let (mut client, mut echo) = connected()?;
    if let Some(pause) = pause {
        let (server, accepted) = connected()?;
        join(&std::mem::replace(&mut echo, accepted), &server, move || pause)?;
    }
    forward(&echo, &echo, Duration::default)?;
    let ping = |_| {
        // The pause lets the threads fall asleep, as they do between the demo's reads.
        thread::sleep(Duration::from_millis(1));
        let start = Instant::now();
        client.write_all(&[0])?;
        client.read_exact(&mut [0])?;
        Ok(start.elapsed())
    };
    let mut times = (0..PINGS).map(ping).collect::<io::Result<Vec<_>>>()?;
    Ok(*times.select_nth_unstable(PINGS / 2).1)
}
