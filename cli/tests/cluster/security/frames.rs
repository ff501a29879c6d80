//! Tries every data-plane frame type as every caller, over TCP and the Unix socket.

use std::net::SocketAddr;

use bytes::Bytes;
use futures::future::join_all;
use tidewater_proto::{
    checksum,
    frame::{self, Frame, FrameError},
    header::{self, Header},
    ids::VolumeId,
    link,
    peer::{Action, Refusal, Reply},
    rpc::{self, hello::Who},
    socket::Socket,
    tls::Role,
    transport,
};
use tokio::{net::TcpStream, task::spawn_local, time::timeout};

use super::{
    callers::{Caller, Callers, Kind},
    calls::{Object, Objects},
    site::Site,
};
use crate::shell::LIMIT;

#[path = "../../../../proto/tests/samples/mod.rs"]
mod samples;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FrameOutcome {
    /// The TLS handshake failed.
    Disconnected,
    /// The hello was refused, and the frames that followed it got no reply.
    Refused,
    /// The hello was accepted, and the frame got no reply.
    Welcomed,
    /// The request was refused before it reached the shard.
    Denied,
    /// The shard handled the request.
    Served,
}

/// Sends a hello and frames without waiting in between.
async fn send(
    address: SocketAddr,
    unix: bool,
    caller: &Caller,
    hello: rpc::Hello,
    frames: &[Frame],
) -> FrameOutcome {
    let socket = if unix {
        Socket::connect(address).await.expect("connects")
    } else {
        Socket::Tcp(TcpStream::connect(address).await.expect("connects"))
    };
    assert_eq!(matches!(socket, Socket::Near(_)), unix);
    let (read, write) = socket.split().expect("a socket");
    let Ok(stream) = caller.connect(tokio::io::join(read, write)).await else {
        return FrameOutcome::Disconnected;
    };
    let (input, output) = transport::split(stream);
    let (mut reader, sender, writer) = link::over(input, output);
    sender.send(&Frame::Hello(hello));
    for frame in frames {
        sender.send(frame);
    }
    sender.close();
    spawn_local(writer.run());
    let Ok(Some(Frame::Welcome(welcome))) = reader.next().await else {
        return FrameOutcome::Disconnected;
    };
    match (welcome.refused.as_str(), reader.next().await.ok().flatten()) {
        ("", None) => FrameOutcome::Welcomed,
        ("", Some(Frame::Reply { reply: Reply::Refused(Refusal::Invalid), .. })) => {
            FrameOutcome::Denied
        }
        ("", Some(Frame::Reply { .. })) => FrameOutcome::Served,
        (reason, None) if reason.starts_with("permission denied") => FrameOutcome::Refused,
        unexpected => panic!("{:?}: {unexpected:?}", caller.kind),
    }
}

/// The number of kinds that the decoder knows.
fn kind_count() -> usize {
    let is_known = |&kind: &u8| {
        let header = Header { kind, body_sum: checksum::sum(&[]).into(), ..Header::default() };
        let header = Header::parse(&header.seal()).expect("sealed");
        frame::decode(&header, Bytes::new(), Bytes::new()) != Err(FrameError::Kind { kind })
    };
    (0..=u8::MAX).filter(is_known).count()
}

/// One small frame of each kind, starting with the requests, which are addressed to `volume`.
fn one_of_each_kind(volume: u64) -> Vec<Frame> {
    let mut frames = samples::one_of_each(samples::extent(8, 8));
    frames.extend([
        Frame::Hello(rpc::Hello::default()),
        Frame::Welcome(rpc::Welcome::default()),
        Frame::Verify(Box::default()),
        Frame::Stream(Box::default()),
        Frame::Heat(Box::default()),
        Frame::Fragment(Box::default(), Bytes::new()),
    ]);
    frames.sort_by_cached_key(|frame| (samples::kind(frame), samples::encode(frame).len()));
    frames.dedup_by_key(|frame| samples::kind(frame));
    assert_eq!(frames.len(), kind_count(), "a frame kind has no sample");
    frames.sort_by_key(|frame| !matches!(frame, Frame::Request { .. }));
    for frame in &mut frames {
        if let Frame::Request { request, .. } = frame {
            request.segment.volume = VolumeId(volume);
        }
    }
    frames
}

pub(super) async fn check(site: &Site, callers: &Callers, objects: &Objects) {
    let Objects { cluster, own, other, .. } = objects;
    let client = |program: &Object, of: &Object| {
        let program = program.name.to_owned();
        let volume = of.volume;
        Who::Client(rpc::HelloClient { program, volume, block_maps: true, ..Default::default() })
    };
    let server = Who::Server(rpc::HelloServer { server: 99, ..Default::default() });
    // The hello, the volume of the requests, and the outcome of a program's request.
    let cases = [
        (client(own, own), own, FrameOutcome::Served),
        (client(own, own), other, FrameOutcome::Denied),
        (client(own, other), other, FrameOutcome::Refused),
        (client(other, own), own, FrameOutcome::Refused),
        (server, own, FrameOutcome::Refused),
    ];
    for (case, (who, target, for_program)) in cases.iter().enumerate() {
        let is_client = matches!(who, Who::Client(_));
        let frames = one_of_each_kind(target.volume);
        for (caller, unix) in callers.0.iter().flat_map(|caller| [(caller, false), (caller, true)])
        {
            let for_request = match caller.kind {
                Kind::Valid(Role::Server | Role::Admin) if is_client => FrameOutcome::Served,
                Kind::Valid(Role::Server) => FrameOutcome::Welcomed,
                Kind::Valid(Role::Program) => *for_program,
                Kind::Valid(_) | Kind::Plaintext => FrameOutcome::Refused,
                Kind::NoCertificate | Kind::Expired | Kind::Revoked | Kind::Foreign => {
                    FrameOutcome::Disconnected
                }
            };
            // An admitted connection closes at the first unexpected frame, so each frame needs its own.
            let is_admitted =
                ![FrameOutcome::Refused, FrameOutcome::Disconnected].contains(&for_request);
            let batches = frames.chunks(if is_admitted { 1 } else { frames.len() });
            let tries = (1..).zip(batches).map(async |(session, batch)| {
                let mut who = who.clone();
                if let Who::Client(client) = &mut who {
                    client.session = session;
                }
                let version = header::VERSION.into();
                let cluster = cluster.clone();
                let hello = rpc::Hello { version, cluster, who: Some(who), ..Default::default() };
                let sent = send(site.shards[0], unix, caller, hello, batch);
                let verdict = timeout(LIMIT, sent).await.expect("the server answers or closes");
                let is_ignored = is_admitted && !matches!(batch[0], Frame::Request { .. });
                let expected = if is_ignored { FrameOutcome::Welcomed } else { for_request };
                let who = caller.kind;
                let kind = samples::kind(&batch[0]);
                assert_eq!(verdict, expected, "case {case}, {who:?}, unix {unix}, kind {kind}");
            });
            join_all(tries).await;
        }
    }
}

pub(super) async fn check_read_only(site: &Site, callers: &Callers, objects: &Objects) {
    let volume = objects.readable.volume;
    for (session, frame) in (100..).zip(one_of_each_kind(volume)) {
        let Frame::Request { request, .. } = &frame else { continue };
        let writes = matches!(
            request.action,
            Action::Write { .. }
                | Action::Zero { .. }
                | Action::Compare { .. }
                | Action::CopyUp { .. }
                | Action::Copy { .. }
        );
        let client = rpc::HelloClient { volume, session, block_maps: true, ..Default::default() };
        let hello = rpc::Hello {
            version: header::VERSION.into(),
            cluster: objects.cluster.clone(),
            who: Some(Who::Client(client)),
            ..Default::default()
        };
        let program = callers.with_role(Role::Program);
        let sent = send(site.shards[0], false, program, hello, std::slice::from_ref(&frame));
        let verdict = timeout(LIMIT, sent).await.expect("the server answers or closes");
        let expected = if writes { FrameOutcome::Denied } else { FrameOutcome::Served };
        assert_eq!(verdict, expected, "kind {}", samples::kind(&frame));
    }
}
