//! Accepts connections, runs their logins and discovery sessions, and hands normal sessions to their units.

use std::{
    collections::HashMap,
    convert::Infallible,
    future::poll_fn,
    io,
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
    sync::Arc,
    time::Duration,
};

use bytes::BytesMut;
use tidewater_proto::link::poll_write_queue;
use tokio::{
    io::AsyncReadExt as _,
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use super::{
    Completion, Inbox, Link, LoginFailure, Violation,
    chap::{Challenge, Policy},
    discovery::Discovery,
    login::{Login, Names, Progress},
    parameters::{LOGIN_SEGMENT_BYTES, SEGMENT_BYTES},
    pdu::Pdu,
};
use crate::{
    Credentials, Directory, Peer, Route, Unit,
    unit::{Arrival, Joining},
};

/// The time for a login, or for a whole discovery session.
const LOGIN_MAX: Duration = Duration::from_secs(15);
/// The connections of one listener that have no session yet, in all and from one address.
const LOGINS_MAX: usize = 512;
const LOGINS_PER_ADDRESS_MAX: usize = 128;
/// The pause after a failure to accept, such as a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// Minimum interval between warnings, so that unauthenticated clients cannot flood the log.
const WARNINGS_EVERY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error(transparent)]
    Login(#[from] LoginFailure),
    #[error(transparent)]
    Violation(#[from] Violation),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("the login took more than {} s", LOGIN_MAX.as_secs())]
    Timeout,
}

impl Ended {
    /// Redirections, retries during a failover and port probes need no attention.
    fn is_routine(&self) -> bool {
        matches!(
            self,
            Self::Io(_) | Self::Login(LoginFailure::Moved(_) | LoginFailure::Unavailable)
        )
    }
}

/// Serves logins on `listener` until the future is dropped. Established sessions belong to their [`Unit`], and outlast it.
pub async fn serve(listener: TcpListener, directory: Arc<dyn Directory>) -> Infallible {
    let mut logins = JoinSet::new();
    let mut sources = HashMap::<_, IpAddr>::new();
    let mut warned_at: Option<Instant> = None;
    loop {
        tokio::select! {
            accepted = listener.accept(), if logins.len() < LOGINS_MAX => match accepted {
                Ok((stream, address)) => {
                    if sources.values().filter(|&&source| source == address.ip()).count() < LOGINS_PER_ADDRESS_MAX {
                        let login = logins.spawn(run(stream, address, Arc::clone(&directory)));
                        sources.insert(login.id(), address.ip());
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept an iSCSI connection");
                    sleep(ACCEPT_PAUSE).await;
                }
            },
            Some(joined) = logins.join_next_with_id() => {
                let id = joined.as_ref().map_or_else(tokio::task::JoinError::id, |(id, _)| *id);
                let address = sources.remove(&id).map(tracing::field::display);
                let Ok((_, (names, Err(error)))) = joined else { continue };
                let initiator = names.as_ref().map(|names| &names.initiator);
                let target = names.as_ref().and_then(|names| names.target.as_ref());
                if error.is_routine() || warned_at.is_some_and(|at| at.elapsed() < WARNINGS_EVERY) {
                    tracing::debug!(address, initiator, target, %error, "iSCSI login ended");
                } else {
                    tracing::warn!(address, initiator, target, %error, "iSCSI login failed");
                    warned_at = Some(Instant::now());
                }
            }
        }
    }
}

/// Returns the names that the initiator has sent, for the log, and the outcome.
async fn run(
    stream: TcpStream,
    address: SocketAddr,
    directory: Arc<dyn Directory>,
) -> (Option<Names>, Result<(), Ended>) {
    let mut names = None;
    let served = timeout(LOGIN_MAX, log_in(stream, address, directory, &mut names)).await;
    (names, served.unwrap_or(Err(Ended::Timeout)))
}

async fn log_in(
    stream: TcpStream,
    address: SocketAddr,
    directory: Arc<dyn Directory>,
    names: &mut Option<Names>,
) -> Result<(), Ended> {
    stream.set_nodelay(true)?;
    let mut peer = Peer { initiator: String::new(), address, portal: stream.local_addr()? };
    let mut connection = Connection { stream, inbox: Inbox::new(), link: Link::default() };
    let mut login = Login::new(Challenge { id: rand::random(), bytes: rand::random() });
    let mut destination = None;
    let completion = loop {
        let pdu = connection.exchange().await?;
        let mut progress = login.step(&pdu, &mut connection.link);
        if let Ok(Progress::Identified(found)) = progress {
            *names = Some(found.clone());
            peer.initiator = found.initiator;
            let policy = if let Some(target) = found.target {
                directory.settle(&target, &peer).await;
                route(&*directory, &target, &peer).map(|(_, credentials)| {
                    destination = Some((target, credentials.clone()));
                    Policy {
                        is_required: credentials.is_some(),
                        credentials: credentials.into_iter().collect(),
                    }
                })
            } else {
                let credentials =
                    directory.discover(&peer).into_iter().filter_map(|listing| listing.credentials);
                Ok(Policy { credentials: credentials.collect(), is_required: false })
            };
            progress =
                policy.and_then(|policy| login.resume(&pdu.header, policy, &mut connection.link));
        }
        match progress {
            Ok(Progress::Complete(completion)) => break completion,
            Ok(_) => {}
            Err(failure) => {
                failure.send(&pdu.header, &mut connection.link);
                connection.flush().await?;
                return Err(failure.into());
            }
        }
    };
    let Some((target, credentials)) = destination else {
        return connection.discover(completion, &*directory, &peer).await;
    };
    let admitted = directory.admit(&target, &peer).await.map_err(LoginFailure::from);
    let unit = match admitted.and_then(|()| route(&*directory, &target, &peer)) {
        Ok((unit, _)) => unit,
        Err(failure) => {
            completion.refuse(failure, &mut connection.link);
            connection.flush().await?;
            return Err(failure.into());
        }
    };
    let Connection { stream, mut inbox, link } = connection;
    inbox.configure(completion.parameters.digests, SEGMENT_BYTES);
    let arrival = Arrival { peer: peer.clone(), completion, link };
    let is_allowed = Box::new(move || {
        route(&*directory, &target, &peer).is_ok_and(|(_, now)| now == credentials)
    });
    unit.join(Joining { stream: stream.into_std()?, inbox, arrival, is_allowed }).await;
    Ok(())
}

fn route(
    directory: &dyn Directory,
    target: &str,
    peer: &Peer,
) -> Result<(Unit, Option<Credentials>), LoginFailure> {
    match directory.route(target, peer) {
        Route::Here { unit, credentials } => Ok((unit, credentials)),
        Route::Moved(portal) => Err(LoginFailure::Moved(portal)),
        Route::Refused(refusal) => Err(refusal.into()),
    }
}

/// A connection that handles one request at a time.
struct Connection {
    stream: TcpStream,
    inbox: Inbox,
    link: Link,
}

impl Connection {
    async fn flush(&mut self) -> io::Result<()> {
        while self.link.unsent_bytes() > 0 {
            let written =
                poll_fn(|context| poll_write_queue(context, &mut self.stream, self.link.unsent()))
                    .await?;
            self.link.advance(written);
        }
        Ok(())
    }

    /// Sends the queued responses, and waits for the next request.
    async fn exchange(&mut self) -> Result<Pdu, Ended> {
        self.flush().await?;
        loop {
            if let Some(pdu) = self.inbox.next(|_| BytesMut::new())? {
                return Ok(pdu);
            }
            if self.stream.read_buf(&mut self.inbox.space()).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    async fn discover(
        mut self,
        completion: Completion,
        directory: &dyn Directory,
        peer: &Peer,
    ) -> Result<(), Ended> {
        let mut discovery = Discovery::new(completion.parameters.segment_bytes);
        self.inbox.configure(completion.parameters.digests, LOGIN_SEGMENT_BYTES);
        completion.accept(NonZeroU16::MIN, &mut self.link);
        loop {
            let pdu = self.exchange().await?;
            if !discovery.step(pdu, &mut self.link, || directory.discover(peer))? {
                return Ok(self.flush().await?);
            }
        }
    }
}
