//! Records which server serves each epoch of each segment, by continuously probing all servers with client
//! requests for current and past epochs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use tidewater_client::{Cluster, MetaError, rpc};
use tidewater_proto::{
    entry::Payload,
    frame::Frame,
    geometry::{BLOCK_BYTES, Extent},
    header::VERSION,
    ids::{Epoch, OpId, SegmentId, SessionId, Token, VolumeId},
    link::{self, LinkError},
    peer::{Action, Reply, Request},
    socket::Socket,
};
use tokio::time::timeout;

use crate::{
    history::{Op, TenureOf},
    recorder::Recorder,
};

/// Pause between probe rounds.
const EVERY: Duration = Duration::from_millis(250);
/// A call to the metadata cluster that takes longer is given up.
const META_LIMIT: Duration = Duration::from_millis(500);
/// Probe timeout. A paused server, or one without a lease, does not answer.
const LIMIT: Duration = Duration::from_millis(200);
/// Number of recent epochs probed per segment. A deposed primary may still be serving an old one.
const EPOCHS: usize = 2;
/// Segments probed per round, limited so as not to disturb the workload.
const SEGMENTS: usize = 16;

/// Probes until `stop` is set, then records the observed primaries.
pub(crate) fn note(
    recorder: &Recorder,
    endpoints: &[String],
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let cluster = Cluster::builder().endpoints(endpoints).timeout(META_LIMIT).build()?;
    let mut known = Known::default();
    while !stop.load(Ordering::Relaxed) {
        runtime.block_on(async {
            // If the metadata is unavailable, probe the epochs already known.
            drop(known.learn(&cluster).await);
            known.ask_all(recorder).await;
        });
        thread::sleep(EVERY);
    }
    for ((segment, epoch, by), (answered, asked)) in known.tenures {
        let segment = segment.to_string();
        let epoch = epoch.0;
        let tenure = TenureOf { segment, epoch, by, answered, asked };
        recorder.nemesis(Op::Reign, tenure.to_string());
    }
    Ok(())
}

/// A probe of whether a server serves an epoch of a segment.
#[derive(Clone, Copy)]
struct Question {
    segment: SegmentId,
    epoch: Epoch,
    token: Token,
}

/// An epoch of a segment, and the server and the run that serve it.
type Tenure = (SegmentId, Epoch, (u64, u64));

#[derive(Default)]
struct Known {
    /// Id of the cluster.
    cluster: String,
    /// Where the shards of each server listen.
    servers: BTreeSet<Vec<String>>,
    /// The newest epochs of each segment, with the token of each.
    epochs: BTreeMap<SegmentId, BTreeMap<Epoch, Token>>,
    /// For each primary: the time of its first reply, and the send time of the last probe it answered.
    tenures: BTreeMap<Tenure, (u64, u64)>,
    /// The position of the first segment to probe in the next round.
    next: usize,
}

impl Known {
    async fn learn(&mut self, cluster: &Cluster) -> Result<(), MetaError> {
        if self.cluster.is_empty() {
            self.cluster = cluster.status(rpc::StatusRequest {}).await?.cluster;
        }
        let volumes = cluster.list_volumes(rpc::ListVolumesRequest::default()).await?.volumes;
        for volume in volumes {
            let request = rpc::ListSegmentsRequest { volume: volume.id, ..Default::default() };
            let found = cluster.list_segments(request).await?;
            self.servers.extend(found.servers.into_iter().map(|server| server.shards));
            for segment in found.segments {
                let id = SegmentId { volume: VolumeId(segment.volume), index: segment.index };
                let epochs = self.epochs.entry(id).or_default();
                epochs.insert(Epoch(segment.epoch), Token(segment.token));
                if epochs.len() > EPOCHS {
                    epochs.pop_first();
                }
            }
        }
        Ok(())
    }

    /// Builds the probes for the next batch of segments, round-robin.
    fn questions(&mut self) -> Vec<Question> {
        let count = self.epochs.len();
        let segments = self.epochs.iter().cycle().skip(self.next).take(SEGMENTS.min(count));
        let questions = segments.flat_map(|(&segment, epochs)| {
            epochs.iter().map(move |(&epoch, &token)| Question { segment, epoch, token })
        });
        let questions = questions.collect();
        self.next = (self.next + SEGMENTS).checked_rem(count).unwrap_or(0);
        questions
    }

    async fn ask_all(&mut self, recorder: &Recorder) {
        let questions = self.questions();
        for shards in self.servers.clone() {
            for (at, address) in shards.iter().enumerate() {
                let is_its = |question: &Question| question.segment.shard(shards.len()) == at;
                let own: Vec<_> = questions.iter().copied().filter(is_its).collect();
                let Ok(address) = address.parse() else { continue };
                // A server that does not answer is not serving.
                drop(timeout(LIMIT, self.ask(address, &own, recorder)).await);
            }
        }
    }

    async fn ask(
        &mut self,
        address: SocketAddr,
        questions: &[Question],
        recorder: &Recorder,
    ) -> Result<(), LinkError> {
        let (mut reader, sender, writer) = link::split(Socket::connect(address).await?)?;
        let talk = async {
            sender.send(&Frame::Hello(self.hello()));
            let Some(Frame::Welcome(who)) = reader.next().await? else { return Ok(()) };
            let asked = recorder.now();
            for (id, question) in (0..).zip(questions) {
                sender.send(&Frame::Request { id, request: question.request() });
            }
            for _ in questions {
                let Some(Frame::Reply { id, reply }) = reader.next().await? else { return Ok(()) };
                let question = questions.get(id as usize);
                if let (Some(question), Reply::Extents(_)) = (question, reply) {
                    let tenure = (question.segment, question.epoch, (who.server, who.run));
                    self.tenures.entry(tenure).or_insert((recorder.now(), asked)).1 = asked;
                }
            }
            Ok(())
        };
        tokio::select! {
            result = talk => result,
            ended = writer.run() => ended,
        }
    }

    fn hello(&self) -> rpc::Hello {
        let client = rpc::HelloClient {
            program: "jepsen-primary-history".to_owned(),
            block_maps: true,
            ..Default::default()
        };
        rpc::Hello {
            version: VERSION.into(),
            features: 0,
            cluster: self.cluster.clone(),
            who: Some(rpc::hello::Who::Client(client)),
            ..Default::default()
        }
    }
}

impl Question {
    /// An extents query on the first block. Like a read it needs a lease, but it does no disk I/O.
    fn request(&self) -> Request<Payload> {
        let extent = Extent::new(0, BLOCK_BYTES, BLOCK_BYTES).expect("a block is an extent");
        let Self { segment, epoch, token } = *self;
        let op = OpId { session: SessionId(0), number: 0 };
        Request { segment, epoch, token, op, lowest_open: 0, action: Action::Extents { extent } }
    }
}
