//! Drives a shard on its own thread, with a single-threaded tokio runtime and one listener.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    thread::JoinHandle,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tidewater_proto::{
    frame::Frame,
    header,
    ids::ServerId,
    link::{self, FrameReader, FrameSender, LinkError},
    peer::{Refusal, Reply},
    rpc,
    socket::{Bound, Listener, Socket},
    transport,
};
use tokio::{
    sync::{Notify, mpsc},
    task::LocalSet,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Client, CodingBudget, Lane, PeerShard, Shard, ShardCommand, ShardCounters, ShardParts,
    ShardReport, StreamHub,
    net::{
        access::{Access, Permit},
        links,
    },
};
use crate::{
    clock::BootClock,
    store::{Ready, Recovered},
};

/// Interval between timer ticks of a shard.
pub const TICK: Duration = Duration::from_millis(25);
/// Timeout for a new connection's hello frame.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Client connections per shard. Every open clone of an image connects to the primaries of the image's segments.
const CLIENTS_MAX: usize = 8_192;
/// Connections per shard, including those of peers and those in a handshake.
const CONNECTIONS_MAX: usize = CLIENTS_MAX + 1_024;

/// Everything a shard's thread starts with.
pub(crate) struct ShardStart {
    pub(crate) parts: ShardParts,
    pub(crate) recovered: Vec<Recovered>,
    pub(crate) streams: Arc<StreamHub>,
    pub(crate) coding: CodingBudget,
    pub(crate) listener: Bound,
    pub(crate) access: Access,
    pub(crate) commands: mpsc::Receiver<ShardCommand>,
    pub(crate) shutdown: CancellationToken,
    /// The shard drops this guard when its start-up succeeds or fails. The server waits for that before registering.
    pub(crate) starting: DropGuard,
}

/// Starts the shard's thread.
///
/// # Errors
///
/// If the thread cannot be started.
pub(crate) fn start(start: ShardStart) -> io::Result<JoinHandle<io::Result<()>>> {
    let name = format!("shard-{}", start.parts.index);
    let reports = start.parts.reports.clone();
    std::thread::Builder::new().name(name).spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let ended = runtime.and_then(|runtime| LocalSet::new().block_on(&runtime, run(start)));
        if ended.is_err() {
            // A failed shard stops the server. Sending fails only if the server has already stopped.
            drop(reports.blocking_send(ShardReport::Failed));
        }
        ended
    })
}

async fn run(start: ShardStart) -> io::Result<()> {
    let listener = Listener::new(start.listener)?;
    let counters = Arc::clone(&start.parts.counters);
    let mut shard = Shard::new(start.parts, Box::new(BootClock), start.recovered);
    let streamed = shard.streams.start_threads(start.streams, shard.local.index)?;
    let coded = shard.fragments.start_threads(start.coding)?;
    let (turn, completions) = (shard.turn(), shard.completions()?);
    drop(start.starting);
    let shard = Rc::new(RefCell::new(shard));
    links::connect(&shard);
    // A `LocalSet` polls this future whenever any task wakes. Unlike `join!`, the set polls only its woken members.
    let mut loops = FuturesUnordered::from_iter([
        accept(&shard, &listener, &start.access).boxed_local(),
        turns(&shard, &turn).boxed_local(),
        complete(&shard, &completions).boxed_local(),
        stream(&shard, &streamed).boxed_local(),
        forward(&coded, &turn).boxed_local(),
        tick(&shard, &counters).boxed_local(),
        commands(&shard, start.commands).boxed_local(),
        start.shutdown.cancelled().boxed_local(),
    ]);
    // Only the shutdown signal completes.
    loops.next().await;
    Ok(())
}

async fn commands(shard: &Rc<RefCell<Shard>>, mut commands: mpsc::Receiver<ShardCommand>) {
    while let Some(command) = commands.recv().await {
        shard.borrow_mut().command(command);
        links::connect(shard);
    }
    std::future::pending::<()>().await;
}

/// Submits each event-loop iteration's journal batch. Yields first, so that replication to other members does
/// not wait for the local journal write, and requests do not wait for a whole chunk to be hashed.
async fn turns(shard: &Rc<RefCell<Shard>>, turn: &Notify) {
    loop {
        turn.notified().await;
        if shard.borrow().store.journal.has_queued() || shard.borrow().verifier.is_hashing() {
            tokio::task::yield_now().await;
        }
        shard.borrow_mut().end_turn();
    }
}

async fn complete(shard: &Rc<RefCell<Shard>>, completions: &Ready) {
    loop {
        completions.wait().await;
        shard.borrow_mut().poll_store();
    }
}

async fn stream(shard: &Rc<RefCell<Shard>>, reports: &Notify) {
    loop {
        reports.notified().await;
        shard.borrow_mut().advance_streams();
    }
}

/// Starts a turn whenever a worker thread has finished a job.
async fn forward(finished: &Notify, turn: &Notify) {
    loop {
        finished.notified().await;
        turn.notify_one();
    }
}

async fn tick(shard: &Rc<RefCell<Shard>>, counters: &ShardCounters) {
    let runtime = tokio::runtime::Handle::current().metrics();
    let mut interval = tokio::time::interval(TICK);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        shard.borrow_mut().tick();
        let busy = runtime.worker_total_busy_duration(0);
        counters.busy_us.store(busy.as_micros() as u64, Ordering::Relaxed);
    }
}

/// Open connections. Clients have a lower limit so that they cannot lock out peer servers.
#[derive(Default)]
struct ConnectionCounts {
    all: Cell<usize>,
    clients: Cell<usize>,
}

async fn accept(shard: &Rc<RefCell<Shard>>, listener: &Listener, access: &Access) {
    let counts = Rc::<ConnectionCounts>::default();
    loop {
        match listener.accept().await {
            Ok(socket) if counts.all.get() < CONNECTIONS_MAX => {
                let (shard, counts) = (Rc::clone(shard), Rc::clone(&counts));
                let (from, access) = (socket.to_string(), access.clone());
                counts.all.update(|all| all + 1);
                tokio::task::spawn_local(async move {
                    if let Err(error) = serve(&shard, socket, &access, &counts.clients).await {
                        tracing::debug!(%from, %error, "connection ended");
                    }
                    counts.all.update(|all| all - 1);
                });
            }
            Ok(from) => tracing::warn!(%from, "too many connections: refused"),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(TICK).await;
            }
        }
    }
}

/// Performs the handshake, then serves the connection until it closes.
async fn serve(
    shard: &Rc<RefCell<Shard>>,
    socket: Socket,
    access: &Access,
    served: &Cell<usize>,
) -> Result<(), LinkError> {
    let (input, output, caller) = transport::accept(socket, access.credentials.as_ref()).await?;
    let (mut reader, sender, writer) = link::over(input, output);
    let writing = tokio::task::spawn_local(writer.run());
    let hello = tokio::time::timeout(HELLO_TIMEOUT, reader.next()).await;
    let result = match hello {
        Ok(Ok(Some(Frame::Hello(hello)))) => {
            let permit = access.admit(&caller, &hello).await;
            let is_client = matches!(hello.who, Some(rpc::hello::Who::Client(_)));
            let is_full = is_client && served.get() >= CLIENTS_MAX;
            let refused =
                is_full.then_some("too many clients").or(shard.borrow().local.refusal(&hello));
            let refused = permit.as_ref().err().copied().or(refused);
            let welcome = shard.borrow().local.welcome(refused);
            sender.send(&Frame::Welcome(rpc::Welcome { padding: hello.padding, ..welcome }));
            match hello.who.zip(permit.ok()) {
                _ if refused.is_some() => Ok(()),
                Some((rpc::hello::Who::Client(who), permit)) => {
                    let outlet = Rc::new(sender.clone());
                    let client = shard.borrow_mut().client_connected(&who, outlet);
                    served.update(|clients| clients + 1);
                    let ended = clients(shard, &mut reader, &sender, &client, permit).await;
                    served.update(|clients| clients - 1);
                    shard.borrow_mut().client_gone(&client);
                    ended
                }
                Some((rpc::hello::Who::Server(who), _)) => {
                    let bulk = hello.features & header::FEATURE_BULK != 0;
                    let lane = if bulk { Lane::Bulk } else { Lane::Prompt };
                    peers(shard, &mut reader, &who, lane).await
                }
                None => Ok(()),
            }
        }
        Ok(Ok(Some(_) | None)) | Err(_) => Ok(()),
        Ok(Err(error)) => Err(error),
    };
    sender.close();
    // The writer sends what is queued, then ends by itself.
    drop(writing);
    result
}

async fn clients(
    shard: &Rc<RefCell<Shard>>,
    reader: &mut FrameReader,
    sender: &FrameSender,
    client: &Client,
    mut permit: Permit,
) -> Result<(), LinkError> {
    while let Some(frame) = reader.next().await? {
        if let Frame::Request { id, request } = &frame
            && !permit.allows(request.segment.volume)
        {
            sender.send(&Frame::Reply { id: *id, reply: Reply::Refused(Refusal::Invalid) });
            return Ok(());
        }
        if !shard.borrow_mut().client_frame(client, frame) {
            return Ok(());
        }
    }
    Ok(())
}

async fn peers(
    shard: &Rc<RefCell<Shard>>,
    reader: &mut FrameReader,
    who: &rpc::HelloServer,
    lane: Lane,
) -> Result<(), LinkError> {
    let peer = PeerShard { server: ServerId(who.server), shard: who.shard as usize };
    let connection = shard.borrow_mut().peer_connected(peer, lane);
    while let Some(frame) = reader.next().await? {
        if !shard.borrow_mut().peer_frame(peer, connection, frame) {
            return Ok(());
        }
    }
    Ok(())
}
