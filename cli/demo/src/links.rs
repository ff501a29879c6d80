//! TCP relays that delay the traffic of chosen chunkservers, as the links to another zone do.

use std::{
    io::{self, Read as _, Write as _},
    net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use tidewater_launcher::{Host, Relay};

/// The round-trip time that a link between zones adds.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(1);

/// One relay address per chunkserver. The relays use threads, because tokio's timers round up to a millisecond, and run
/// until the process exits.
#[derive(Debug, Default)]
pub(super) struct Links {
    /// The index of the one server that is reached without delay.
    near: Arc<AtomicUsize>,
}

impl Links {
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
        let (listener, near) = (TcpListener::bind(from)?, Arc::clone(&self.near));
        let accept = move || {
            for client in listener.incoming().flatten() {
                // Dropping the connection tells the client that the server is not up yet.
                drop(connect(&client, to, from.ip(), &near));
            }
        };
        thread::Builder::new().spawn(accept).map(drop)
    }
}

fn connect(
    client: &TcpStream,
    to: SocketAddr,
    relay: IpAddr,
    near: &Arc<AtomicUsize>,
) -> io::Result<()> {
    let server = TcpStream::connect(to)?;
    for (input, output) in [(client, &server), (&server, client)] {
        output.set_nodelay(true)?;
        let (mut input, mut output, near) =
            (input.try_clone()?, output.try_clone()?, Arc::clone(near));
        thread::Builder::new().spawn(move || {
            let mut buffer = vec![0; 256 << 10];
            while let Ok(length @ 1..) = input.read(&mut buffer) {
                if Links::host(near.load(Relaxed)).address != relay {
                    thread::sleep(ROUND_TRIP / 2);
                }
                if output.write_all(&buffer[..length]).is_err() {
                    break;
                }
            }
            drop(output.shutdown(Shutdown::Both));
        })?;
    }
    Ok(())
}
