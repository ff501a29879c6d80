//! Drives a shard on its own thread, with a single-threaded tokio runtime and one listener.

use std::{
    cell::{Cell, RefCell},
    future::poll_fn,
    io,
    rc::Rc,
    sync::{Arc, atomic::Ordering},
    task::Poll,
    thread::JoinHandle,
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tidewater_proto::{
    frame::Frame,
    header,
    ids::{ServerId, VolumeId},
    link::{self, FrameReader, FrameSender, LinkError},
    peer::{HELD_NOTICE, Refusal, Reply},
    rpc,
    socket::{Bound, Listener, Socket},
    tls::Caller,
    transport,
};
use tokio::{
    sync::{Notify, mpsc},
    task::LocalSet,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Client, CodingBudget, Lane, Outlet, PeerShard, Shard, ShardCommand, ShardCounters, ShardParts,
    ShardReport, StreamHub,
    net::{
        access::{Access, Permit},
        links,
    },
};
use crate::{
    clock::BootClock,
    sharing::{Holdings, SharedBudget},
    store::{Ready, Recovered},
};

/// Interval between timer ticks of a shard.
pub const TICK: Duration = Duration::from_millis(25);
/// Timeout for a new connection's hello frame.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between the notices to a client whose connection is not being read, well below its timeout.
const HELD_NOTICE_TICKS: u32 = 8;
/// Client connections per shard. Every open clone of an image connects to the primaries of the image's segments.
const CLIENTS: SharedBudget = SharedBudget { common: 8_192, reserve: 512, modest: 2 };
/// Connections per shard, including those of peers and those in a handshake.
const CONNECTIONS_MAX: usize = CLIENTS.limit() + 1_024;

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
    let turn = shard.turn();
    let completions = shard.completions()?;
    drop(start.starting);
    let shard = Rc::new(RefCell::new(shard));
    links::connect(&shard);
    let has_polled_io = Rc::new(Cell::new(false));
    // A `LocalSet` polls this future whenever any task wakes. Unlike `join!`, the set polls only its woken members.
    let mut loops = FuturesUnordered::from_iter([
        accept(&shard, &listener, &start.access).boxed_local(),
        as_task(turns(Rc::clone(&shard), Rc::clone(&turn), Rc::clone(&has_polled_io)))
            .boxed_local(),
        as_task(complete(Rc::clone(&shard), completions)).boxed_local(),
        stream(&shard, &streamed).boxed_local(),
        forward(&coded, &turn).boxed_local(),
        tick(&shard, &counters).boxed_local(),
        commands(&shard, start.commands).boxed_local(),
        start.shutdown.cancelled().boxed_local(),
    ]);
    // Of these futures, only the shutdown signal ever completes.
    poll_fn(|context| {
        // The runtime polls its sockets and timers between any two polls of this future.
        has_polled_io.set(true);
        loops.poll_next_unpin(context)
    })
    .await;
    Ok(())
}

async fn commands(shard: &Rc<RefCell<Shard>>, mut commands: mpsc::Receiver<ShardCommand>) {
    while let Some(command) = commands.recv().await {
        shard.borrow_mut().command(command);
        links::connect(shard);
    }
    std::future::pending::<()>().await;
}

/// Runs `future` as a task, and propagates its panic. Waking a task from another one costs no `epoll_wait`, whereas
/// waking the thread's main future does.
async fn as_task(future: impl Future<Output = ()> + 'static) {
    if let Err(error) = tokio::task::spawn_local(future).await {
        std::panic::resume_unwind(error.into_panic());
    }
}

/// Lets the tasks that are already woken run first. Unlike `yield_now`, this does not poll the sockets.
async fn requeue() {
    let mut is_requeued = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_requeued, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Submits each event-loop iteration's journal batch and reads.
async fn turns(shard: Rc<RefCell<Shard>>, turn: Rc<Notify>, has_polled_io: Rc<Cell<bool>>) {
    loop {
        turn.notified().await;
        // Under load, yield first, so that requests that have just arrived join the batch. Yielding also keeps requests
        // from waiting behind a series of turns, or behind the hashing of a whole chunk.
        let is_busy = {
            let shard = shard.borrow();
            shard.store.journal.has_queued() && shard.journaled.len() > 1
                || shard.verifier.is_hashing()
        };
        if is_busy || !has_polled_io.get() {
            tokio::task::yield_now().await;
        }
        // The turn may block on the disk, so the link writers first send their entries and replies.
        requeue().await;
        has_polled_io.set(false);
        shard.borrow_mut().end_turn();
    }
}

async fn complete(shard: Rc<RefCell<Shard>>, completions: Ready) {
    loop {
        completions.wait().await;
        // Polling the store also writes the queued journal records, so let the link writers send those entries to the
        // peers first.
        if shard.borrow().store.journal.has_queued() {
            requeue().await;
        }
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
    clients: RefCell<Holdings>,
}

async fn accept(shard: &Rc<RefCell<Shard>>, listener: &Listener, access: &Access) {
    let counts = Rc::<ConnectionCounts>::default();
    loop {
        match listener.accept().await {
            Ok(socket) if counts.all.get() < CONNECTIONS_MAX => {
                let shard = Rc::clone(shard);
                let counts = Rc::clone(&counts);
                let from = socket.to_string();
                let access = access.clone();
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
    served: &RefCell<Holdings>,
) -> Result<(), LinkError> {
    let (input, output, caller) = transport::accept(socket, access.credentials.as_ref()).await?;
    let (mut reader, sender, writer) = link::over(input, output);
    let writing = tokio::task::spawn_local(writer.run());
    let hello = tokio::time::timeout(HELLO_TIMEOUT, reader.next()).await;
    let result = match hello {
        Ok(Ok(Some(Frame::Hello(mut hello)))) => {
            let permit = access.admit(&caller, &mut hello).await;
            let is_full = match &hello.who {
                Some(rpc::hello::Who::Client(who)) => {
                    !CLIENTS.admits(&served.borrow(), VolumeId(who.volume), 1)
                }
                _ => false,
            };
            let refused =
                is_full.then_some("too many clients").or(shard.borrow().local.refusal(&hello));
            let refused = permit.as_ref().err().copied().or(refused);
            let welcome = shard.borrow().local.welcome(refused);
            sender.send(&Frame::Welcome(rpc::Welcome { padding: hello.padding, ..welcome }));
            match hello.who.zip(permit.ok()) {
                _ if refused.is_some() => Ok(()),
                Some((rpc::hello::Who::Client(who), permit)) => {
                    let outlet: Rc<dyn Outlet> = Rc::new(sender.clone());
                    let name = match &caller {
                        Caller::Certified(identity) => identity.to_string(),
                        _ => String::new(),
                    };
                    let client = shard.borrow_mut().named_client_connected(name, &who, outlet);
                    served.borrow_mut().take(VolumeId(who.volume), 1);
                    let ended = clients(shard, &mut reader, &sender, &client, permit).await;
                    served.borrow_mut().release(VolumeId(who.volume), 1);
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
    let progress = |received, is_first| {
        if let Some(notice) = shard.borrow().client_progress(client, received, is_first) {
            sender.send(&notice);
        }
    };
    while let Some(frame) = reader.next_with_progress(progress).await? {
        if let Frame::Request { id, request } = &frame
            && !permit.allows(request)
            && !permit.allows_after_refresh(request).await
        {
            sender.send(&Frame::Reply { id: *id, reply: Reply::Refused(Refusal::Invalid) });
            return Ok(());
        }
        let mut ticks = 0_u32;
        while shard.borrow().holds_back(&frame) {
            tokio::time::sleep(TICK).await;
            ticks += 1;
            if ticks.is_multiple_of(HELD_NOTICE_TICKS) {
                sender
                    .send(&Frame::Reply { id: HELD_NOTICE, reply: Reply::Refused(Refusal::Busy) });
            }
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
    let progress = |received, is_first| {
        if lane == Lane::Prompt {
            shard.borrow_mut().peer_progress(peer, received, is_first);
        }
    };
    let note_corruption = |error: &LinkError| {
        if error.is_corruption() {
            shard.borrow_mut().peer_damaged(peer);
        }
    };
    while let Some(frame) =
        reader.next_with_progress(progress).await.inspect_err(note_corruption)?
    {
        if !shard.borrow_mut().peer_frame(peer, connection, frame) {
            return Ok(());
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    #[should_panic(expected = "broken turn")]
    async fn a_panic_in_a_task_reaches_the_shard_thread() {
        LocalSet::new().run_until(as_task(async { panic!("broken turn") })).await;
    }

    #[tokio::test]
    async fn a_requeued_task_runs_after_the_woken_tasks() {
        let turn = as_task(async {
            let writer = tokio::task::spawn_local(async {});
            assert!(!writer.is_finished());
            requeue().await;
            assert!(writer.is_finished());
        });
        LocalSet::new().run_until(turn).await;
    }
}
