//! A durable counter, served by several threads over TCP and UDP.
//!
//! Each request is one line, and each reply is `WORKER REQUESTS COUNTER`, where `REQUESTS` counts the requests on
//! the connection.
//!
//! | request | effect |
//! | --- | --- |
//! | `add` | increments the counter on the volume |
//! | `get` | reads the counter from memory |
//! | `hang`, `panic` | stops the worker that receives the request |

use std::{
    io::{self, Read as _, Write as _},
    sync::{Arc, Mutex},
    thread,
};

use anyhow::Context as _;
use tidewater_client::{
    BlockDeviceExt as _, Cluster, Volume,
    agent::{Active, Agent, AgentConfig, Connection, Ended, Work, Worker, Workers},
};

/// Name of the program's TCP port and of its UDP port.
pub(crate) const PORT: &str = "counter";
const THREADS: usize = 4;
const BLOCK_BYTES: usize = 4096;
const LINE_BYTES_MAX: usize = 64;

/// Runs one instance: a standby until it is promoted, and a standby again when its generation ends.
pub(crate) async fn run(cluster: &Cluster, config: AgentConfig) -> anyhow::Result<()> {
    let mut agent = Agent::join(cluster, config).await?;
    loop {
        let active = agent.promoted().await;
        match serve(&active).await {
            Ok(Ended::Stop) => active.release().await?,
            Ok(_) => {}
            Err(error) => active.fail(&error.to_string()),
        }
    }
}

async fn serve(active: &Active) -> anyhow::Result<Ended> {
    let volume = active.volume(&active.spec().volumes[0]).context("no volume")?.clone();
    let block = volume.read_at(0, BLOCK_BYTES as u32).await?;
    let value = Mutex::new(u64::from_le_bytes(block[..8].try_into()?));
    let counter = Arc::new(Counter { volume, value, runtime: tokio::runtime::Handle::current() });
    let workers = Workers::<Session>::start(active, PORT).await?;
    for id in 0..THREADS {
        let worker = workers.register();
        let counter = Arc::clone(&counter);
        thread::spawn(move || counter.work(id, worker));
    }
    Ok(match active.ready().await {
        Ok(()) => active.ended().await,
        Err(ended) => ended,
    })
}

/// The state of a connection. It moves to another thread with the connection.
#[derive(Default)]
struct Session {
    unparsed: Vec<u8>,
    requests: u64,
}

struct Counter {
    volume: Volume,
    value: Mutex<u64>,
    runtime: tokio::runtime::Handle,
}

impl Counter {
    fn work(&self, id: usize, mut worker: Worker<Session>) {
        while let Some(work) = worker.next() {
            match work {
                Work::Connected(connection) => worker.park(connection),
                Work::Readable(mut connection) => {
                    let answered = self.answer(id, &mut connection);
                    if answered.is_ok() {
                        worker.park(connection);
                    }
                }
                Work::Datagram(datagram) => {
                    if let Ok(value) = self.execute(&datagram.payload) {
                        drop(datagram.reply(format!("{id} 0 {value}\n").as_bytes()));
                    }
                }
                _ => {}
            }
        }
    }

    /// Reads once, so that a slow client cannot stall the thread, and answers every complete line.
    fn answer(&self, id: usize, connection: &mut Connection<Session>) -> io::Result<()> {
        let mut buffer = [0; LINE_BYTES_MAX];
        let len = connection.read(&mut buffer)?;
        if len == 0 || connection.state.unparsed.len() > LINE_BYTES_MAX {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        connection.state.unparsed.extend(&buffer[..len]);
        while let Some(end) = connection.state.unparsed.iter().position(|&byte| byte == b'\n') {
            let line: Vec<_> = connection.state.unparsed.drain(..=end).collect();
            let value = self.execute(&line)?;
            connection.state.requests += 1;
            let reply = format!("{id} {} {value}\n", connection.state.requests);
            connection.write_all(reply.as_bytes())?;
        }
        Ok(())
    }

    fn execute(&self, request: &[u8]) -> io::Result<u64> {
        let lock = || self.value.lock().map_err(|_| io::Error::other("an update panicked"));
        match request.trim_ascii() {
            b"get" => Ok(*lock()?),
            b"add" => {
                let mut value = lock()?;
                let mut block = vec![0; BLOCK_BYTES];
                block[..8].copy_from_slice(&(*value + 1).to_le_bytes());
                let written = self.runtime.block_on(async {
                    self.volume.write_at(0, block).await?;
                    self.volume.flush().await
                });
                written.map_err(io::Error::other)?;
                *value += 1;
                Ok(*value)
            }
            b"hang" => loop {
                thread::park();
            },
            b"panic" => panic!("a client asked this worker to panic"),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}
