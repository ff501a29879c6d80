//! Direct reads against a local primary that never overwrites a slot, so that a stale location returns stale data.

use std::io;

use futures::future::{LocalBoxFuture, join_all, ready};
use tidewater_proto::{
    entry::Payload,
    geometry::{CHUNK_BYTES, Extent},
    header::FEATURE_LOCATE,
    inherited::BlockSet,
    limits::cost,
    locations::LEASE,
    peer::{self, Action, Reply},
};

use super::*;
use crate::session::{
    direct::{Disks, SlotFile},
    ownership::{Call, Input},
};

const MS: Duration = Duration::from_millis(1);

#[derive(Default)]
struct FakeSlots {
    slots: Vec<Bytes>,
    released: Vec<u32>,
    run: u64,
    is_shared: bool,
    share: Option<rpc::ReadShare>,
    accepts_share: Option<bool>,
    is_denied: bool,
    grants_nothing: bool,
    disk_delay: Duration,
    /// The time before a write is applied.
    write_delay: Duration,
    /// The time for which the reply to a `Locate` request travels.
    locate_delay: Duration,
    open_files: usize,
    /// The slot of each direct read.
    direct_reads: Vec<u32>,
    primary_reads: usize,
    reported_reads: usize,
}

#[derive(Clone)]
struct Machine {
    fake: Fake,
    state: Rc<RefCell<FakeSlots>>,
}

struct OpenFile(Machine);

impl Disks for Machine {
    fn open(&self, _: rpc::SlotFileName) -> LocalBoxFuture<'_, io::Result<Rc<dyn SlotFile>>> {
        if self.state().is_denied {
            return Box::pin(ready(Err(io::ErrorKind::PermissionDenied.into())));
        }
        self.state().open_files += 1;
        Box::pin(ready(Ok(Rc::new(OpenFile(self.clone())) as Rc<dyn SlotFile>)))
    }
}

impl SlotFile for OpenFile {
    fn read(&self, offset: u64, len: usize) -> LocalBoxFuture<'_, io::Result<Bytes>> {
        Box::pin(async move {
            let slot = (offset / CHUNK_BYTES - 1) as usize;
            self.0.state().direct_reads.push(slot as u32);
            let delay = self.0.state().disk_delay;
            sleep(delay).await;
            let start = (offset % CHUNK_BYTES) as usize;
            Ok(self.0.state().slots[slot].slice(start..start + len))
        })
    }
}

impl Drop for OpenFile {
    fn drop(&mut self) {
        self.0.state().open_files -= 1;
    }
}

impl Machine {
    fn new(sim: &Sim) -> Self {
        let machine = Self { fake: sim.fake.clone(), state: Rc::default() };
        let mut connections = sim.net.listen(sim.fake.world().addresses[&A]);
        let server = machine.clone();
        spawn_local(async move {
            while let Some(connection) = connections.recv().await {
                spawn_local(server.clone().serve(connection));
            }
        });
        machine
    }

    fn state(&self) -> std::cell::RefMut<'_, FakeSlots> {
        self.state.borrow_mut()
    }

    async fn attach(&self, sim: &Sim, options: Open) -> LocalVolume<SimNet> {
        let environment = Environment { disks: Some(Rc::new(self.clone())), ..sim.environment(1) };
        LocalVolume::open_in(environment, "vol", &options, Arc::default()).await.unwrap()
    }

    async fn serve(self, (mut reader, sender): SimConnection) {
        reader.next().await.unwrap();
        let welcome = rpc::Welcome { server: A.0, features: FEATURE_LOCATE, ..Default::default() };
        sender.send(&Frame::Welcome(welcome));
        while let Ok(Some(Frame::Request { id, request })) = reader.next().await {
            let machine = self.clone();
            let sender = sender.clone();
            spawn_local(async move {
                sender.send(&Frame::Reply { id, reply: machine.answer(request).await });
            });
        }
    }

    fn apply(&self, request: &peer::Request<Payload>, action: Action<Payload>) -> Reply {
        // The fake server would object to the order of delayed requests.
        let request = peer::Request { action, lowest_open: 0, ..*request };
        match server::answer(&self.fake, A, &request) {
            server::Answer::Reply(reply) => reply,
            _ => unreachable!("these tests inject no faults into the fake server"),
        }
    }

    async fn answer(&self, request: peer::Request<Payload>) -> Reply {
        let FakeSlots { write_delay, locate_delay, .. } = *self.state();
        match &request.action {
            Action::Locate(asked) => {
                let reply = self.locate(&request, asked);
                sleep(locate_delay).await;
                return reply;
            }
            Action::Read { .. } => self.state().primary_reads += 1,
            _ => sleep(write_delay).await,
        }
        self.apply(&request, request.action.clone())
    }

    /// Locates only the first chunk, and copies it to a new slot each time.
    fn locate(&self, request: &peer::Request<Payload>, asked: &rpc::LocateRequest) -> Reply {
        let chunk = match self.apply(request, Action::Read { extent: Extent::of_blocks(0..256) }) {
            Reply::Data(chunk) => chunk,
            refusal => return refusal,
        };
        let mut state = self.state();
        state.reported_reads += asked.reads.len();
        state.accepts_share = asked.accepts_share;
        let source = Some(rpc::LeaseSource { run: state.run, ..Default::default() });
        let mut reply = rpc::LocateReply { source, ..Default::default() };
        let known = asked.known.first().map_or(0, |known| known.releases as usize);
        reply.devices.extend((!state.grants_nothing).then(|| rpc::DeviceLease {
            releases: state.released.len() as u64,
            released: state.released[known..].to_vec(),
            is_complete: true,
            is_shared: state.is_shared,
            share: state.share,
            ..Default::default()
        }));
        if asked.chunks.contains(&0) {
            reply.chunks.push(rpc::ChunkLocation {
                slot: state.slots.len() as u32,
                blocks: BlockSet::ALL.to_bytes().to_vec().into(),
                sums: chunk.sums,
                ..Default::default()
            });
            state.slots.push(chunk.data);
        }
        Reply::Located(Box::new(reply))
    }

    /// Reads the second block for a while. Returns whether the last read was direct.
    async fn keep_reading(&self, volume: &LocalVolume<SimNet>, time: Duration) -> bool {
        let end = Instant::now() + time;
        loop {
            let before = self.state().primary_reads;
            read(volume, 4096).await;
            if Instant::now() >= end {
                return self.state().primary_reads == before;
            }
            sleep(MS).await;
        }
    }
}

/// A volume whose first block is filled with ones, and has not been read.
async fn written(options: Open) -> (Machine, LocalVolume<SimNet>) {
    let sim = Sim::new();
    let machine = Machine::new(&sim);
    let volume = machine.attach(&sim, options).await;
    write(&volume, 0, 1).await.unwrap();
    (machine, volume)
}

async fn reading_directly() -> (Machine, LocalVolume<SimNet>) {
    let (machine, volume) = written(Open::exclusive()).await;
    assert!(machine.keep_reading(&volume, LEASE).await);
    (machine, volume)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_busy_reader_bypasses_the_primary_reports_every_read_and_then_closes_the_file() {
    let (machine, volume) = reading_directly().await;
    let before = machine.state().primary_reads;
    machine.keep_reading(&volume, 8 * LEASE).await;
    let sectors = volume.submit(Io::Read { offset: 3584, len: 1024 }).await.unwrap();
    assert!(matches!(sectors, IoDone::Data(data) if data == [[1; 512], [0; 512]].concat()));
    assert_eq!(machine.state().open_files, 1);
    sleep(2 * LEASE).await;
    let state = machine.state();
    assert_eq!(state.primary_reads, before, "the lease has lapsed");
    assert_eq!(state.reported_reads, state.direct_reads.len());
    assert_eq!(state.open_files, 0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn every_kind_of_change_drops_its_blocks_location() {
    let ones = Bytes::from(vec![1; 4096]);
    let twos = Bytes::from(vec![2; 4096]);
    for (change, byte) in [
        (Io::Write { offset: 0, data: twos.slice(..512), fua: false }, 2),
        (Io::WriteZeroes { offset: 0, len: 4096, discard: true, fua: false }, 0),
        (Io::CompareWrite { offset: 0, expect: ones, data: twos }, 2),
    ] {
        let (machine, volume) = reading_directly().await;
        volume.submit(change).await.unwrap();
        assert_eq!(read(&volume, 0).await[0], byte);
        assert!(machine.keep_reading(&volume, MS).await, "other blocks keep their locations");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_location_that_crosses_the_sessions_own_write_is_ignored() {
    // Writes start and end on either side of the request and of its reply.
    for starts_ms in (0..200).step_by(20) {
        for write_ms in [0, 30, 200] {
            let (machine, volume) = written(Open::exclusive()).await;
            machine.state().locate_delay = 50 * MS;
            machine.state().write_delay = write_ms * MS;
            let writer = async {
                sleep(starts_ms * MS).await;
                write(&volume, 0, 2).await.unwrap();
            };
            let (is_direct, ()) = futures::join!(machine.keep_reading(&volume, 2 * LEASE), writer);
            assert!(is_direct);
            assert_eq!(read(&volume, 0).await[0], 2, "INV-LIN: {write_ms} ms from {starts_ms} ms");
        }
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_write_with_an_unknown_outcome_ends_direct_reads() {
    let (machine, volume) = written(Open::exclusive().io_timeout(LEASE)).await;
    machine.state().write_delay = 8 * LEASE;
    assert_eq!(write(&volume, 0, 2).await.unwrap_err().outcome, Outcome::Unknown);
    assert!(!machine.keep_reading(&volume, 10 * LEASE).await);
    assert_eq!(read(&volume, 0).await[0], 2);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_read_that_outlasts_its_lease_finds_the_holder_fenced() {
    let (machine, volume) = reading_directly().await;
    machine.fake.world().token.0 += 1;
    machine.fake.world().attached = false;
    machine.state().disk_delay = 150 * MS;
    sleep(100 * MS).await;
    let before = machine.state().direct_reads.len();
    let error = volume.submit(Io::Read { offset: 0, len: 4096 }).await.expect_err("INV-FENCE");
    assert_eq!(error.kind, Kind::Fenced);
    assert_eq!(machine.state().direct_reads.len(), before + 1, "the read began under the lease");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slot_is_not_read_after_its_release_or_a_restart_of_the_server() {
    let revocations: [fn(&mut FakeSlots); 2] =
        [|state| state.released.push(0), |state| state.run += 1];
    for revoke in revocations {
        let (machine, volume) = reading_directly().await;
        assert_eq!(machine.state().direct_reads.last(), Some(&0));
        revoke(&mut machine.state());
        machine.keep_reading(&volume, LEASE).await;
        machine.state().direct_reads.clear();
        assert!(machine.keep_reading(&volume, LEASE).await);
        assert!(!machine.state().direct_reads.contains(&0), "INV-LOCATION");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn corrupt_data_and_a_hung_disk_send_the_read_to_the_primary() {
    let (machine, volume) = reading_directly().await;
    machine.state().slots[0] = vec![0; CHUNK_BYTES as usize].into();
    assert_eq!(read(&volume, 0).await, [1; 4096][..], "INV-SUM");

    machine.state().disk_delay = Duration::from_hours(1);
    machine.state().direct_reads.clear();
    assert!(!machine.keep_reading(&volume, 4 * LEASE).await);
    assert_eq!(machine.state().direct_reads.len(), 1, "only one read waits for the deadline");
    machine.state().disk_delay = Duration::ZERO;
    assert!(machine.keep_reading(&volume, 10 * LEASE).await);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_device_that_is_no_longer_granted_is_closed_while_reads_continue() {
    let (machine, volume) = reading_directly().await;
    machine.state().grants_nothing = true;
    assert!(!machine.keep_reading(&volume, LEASE).await);
    assert_eq!(machine.state().open_files, 0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn only_a_few_reads_bypass_the_queue_of_a_shared_device() {
    for (is_shared, direct) in [(false, 32), (true, 4)] {
        let (machine, volume) = reading_directly().await;
        machine.state().is_shared = is_shared;
        machine.keep_reading(&volume, LEASE).await;
        machine.state().disk_delay = MS;
        machine.state().direct_reads.clear();
        join_all((0..32).map(|_| read(&volume, 0))).await;
        assert_eq!(machine.state().direct_reads.len(), direct);
    }
}

async fn reading_under(share: rpc::ReadShare) -> (Machine, LocalVolume<SimNet>) {
    let (machine, volume) = reading_directly().await;
    machine.state().is_shared = true;
    machine.state().share = Some(share);
    assert_eq!(machine.keep_reading(&volume, LEASE).await, share.reads > 0);
    machine.state().direct_reads.clear();
    machine.state().primary_reads = 0;
    (machine, volume)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn reads_beyond_the_share_wait_and_stay_direct() {
    for (reads, cost, in_flight) in [(8, u64::MAX, 8), (32, 6 * cost(4096), 6), (32, 0, 1)] {
        let (machine, volume) = reading_under(rpc::ReadShare { reads, cost }).await;
        machine.state().disk_delay = 4 * MS;
        let observer = async {
            sleep(2 * MS).await;
            assert_eq!(machine.state().direct_reads.len(), in_flight, "INV-FAIR");
        };
        futures::join!(join_all((0..12).map(|_| read(&volume, 0))), observer);
        let state = machine.state();
        assert_eq!((state.direct_reads.len(), state.primary_reads), (12, 0));
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_read_that_waits_long_for_the_share_goes_to_the_primary() {
    let (machine, volume) = reading_under(rpc::ReadShare { reads: 1, cost: 0 }).await;
    machine.state().disk_delay = Duration::from_hours(1);
    join_all((0..3).map(|_| read(&volume, 0))).await;
    let state = machine.state();
    assert_eq!((state.direct_reads.len(), state.primary_reads), (1, 3));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_session_accepts_a_share_only_while_most_of_its_reads_have_locations() {
    let (machine, volume) = reading_under(rpc::ReadShare::default()).await;
    assert_eq!(machine.state().accepts_share, Some(true), "although no read is direct");
    for _ in 0..300 {
        read(&volume, 0).await;
        read(&volume, CHUNK_BYTES).await;
        sleep(MS).await;
    }
    assert_eq!(machine.state().accepts_share, Some(false));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_shared_writer_and_a_user_without_access_read_through_the_primary() {
    for (options, is_denied) in [(Open::shared(), false), (Open::exclusive(), true)] {
        let (machine, volume) = written(options).await;
        machine.state().is_denied = is_denied;
        machine.keep_reading(&volume, 2 * LEASE).await;
        assert!(machine.state().direct_reads.is_empty());
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_destination_of_a_handover_reads_directly_only_once_it_has_the_lock() {
    let sim = Sim::new();
    let machine = Machine::new(&sim);
    let source = machine.attach(&sim, Open::exclusive()).await;
    write(&source, 0, 1).await.unwrap();
    sim.fake.world().handover = rpc::HandoverStage::Incoming;
    let destination = machine.attach(&sim, Open::exclusive()).await;
    machine.keep_reading(&destination, LEASE).await;
    write(&source, 0, 2).await.unwrap();
    assert_eq!(read(&destination, 0).await[0], 2, "INV-HANDOVER");

    let holder = rpc::Attachment { ready: true, ..Default::default() };
    destination.session.lock.step(Input::Answer(Call::Watch, &holder));
    assert!(machine.keep_reading(&destination, LEASE).await);
}
