//! Sends the steps of a join to the meta leader.

use std::{collections::VecDeque, io, net::IpAddr, time::Duration};

use tidewater_base::failure::{Code, Failure};
use tidewater_client::{MetaCode, MetaError, Reason};
use tidewater_proto::{
    rpc::{self, join_request::Step},
    tls::join,
};
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};
use tonic::Status;

use super::{
    certificates::HostFiles,
    readiness::START_TIMEOUT,
    token::{Token, sha256},
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for one request to one meta node. Requests are idempotent, so a timed-out one is sent to the next node.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause between two rounds over the meta nodes.
const ROUND_PAUSE: Duration = Duration::from_millis(200);

/// The cluster, as seen by the holder of a token and a claim.
pub(super) struct Remote<'a> {
    pub(super) token: &'a Token,
    pub(super) claim: Vec<u8>,
    pub(super) endpoints: Vec<String>,
}

impl Remote<'_> {
    /// Retries until `limit` has passed. Returns the reply, and this machine's address on the route to the leader.
    pub(super) async fn send(
        &self,
        step: Step,
        limit: Duration,
    ) -> Result<(rpc::JoinReply, IpAddr), Failure> {
        self.deliver(self.request(step), limit).await
    }

    /// Adds this machine's meta node. The leader promotes a learner when it needs another voter.
    ///
    /// The leader refuses a node that misses one short probe, which can happen on a busy machine. Refusals are therefore
    /// retried for `limit`.
    pub(super) async fn add_meta_node(
        &self,
        meta_address: String,
        as_learner: bool,
        limit: Duration,
    ) -> Result<(), Failure> {
        let request =
            rpc::JoinRequest { meta_address, as_learner, ..self.request(Step::AddMetaNode) };
        let mut first_refusal: Option<Instant> = None;
        loop {
            let Err(failure) = self.deliver(request.clone(), START_TIMEOUT).await else {
                return Ok(());
            };
            let refused_for = first_refusal.get_or_insert_with(Instant::now).elapsed();
            if failure.code != Code::Conflict || refused_for >= limit {
                return Err(failure);
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    /// Claims a host token under the host name in the token, and obtains certificates for `hosts` and this machine's address.
    pub(super) async fn enrol(
        &self,
        hosts: &[String],
        limit: Duration,
    ) -> Result<(rpc::JoinReply, IpAddr, HostFiles), Failure> {
        // A witness gets only a server certificate, because an admin certificate would let it issue certificates.
        self.certify(hosts, self.token.is_witness, limit).await
    }

    pub(super) async fn certify(
        &self,
        hosts: &[String],
        server_only: bool,
        limit: Duration,
    ) -> Result<(rpc::JoinReply, IpAddr, HostFiles), Failure> {
        let mut files = HostFiles::unsigned(&self.token.name, hosts, None)?;
        let request = rpc::JoinRequest {
            enrolment: Some(files.enrolment(server_only)),
            ..self.request(Step::Claim)
        };
        let (mut reply, address) = self.deliver(request, limit).await?;
        files.signed = reply
            .certificates
            .take()
            .ok_or_else(|| Failure::new(Code::Other, "the cluster sent no certificate"))?;
        Ok((reply, address, files))
    }

    fn request(&self, step: Step) -> rpc::JoinRequest {
        rpc::JoinRequest {
            step: step.into(),
            id: self.token.id(),
            proof: self.token.proof().into(),
            claim: self.claim.clone().into(),
            ..Default::default()
        }
    }

    async fn deliver(
        &self,
        request: rpc::JoinRequest,
        limit: Duration,
    ) -> Result<(rpc::JoinReply, IpAddr), Failure> {
        let began = Instant::now();
        loop {
            let mut queue: VecDeque<_> = self.endpoints.iter().cloned().collect();
            let mut problems = Vec::new();
            let mut are_all_foreign = true;
            while let Some(endpoint) = queue.pop_front() {
                let problem = match self.exchange(&endpoint, request.clone()).await {
                    Ok((reply, local)) if reply.code == 0 => return Ok((reply, local)),
                    Ok((reply, _)) => {
                        let mut status = Status::new(reply.code.into(), reply.message);
                        if !reply.reason.is_empty() {
                            status = Reason::from_name(&reply.reason).attach_to(status);
                        }
                        let error = MetaError::from(&status);
                        if !error.is_transient() {
                            return Err(refused(error, &request));
                        }
                        // Followers may point at each other during an election, so redirects are bounded.
                        if !reply.leader.is_empty() && problems.len() < self.endpoints.len() {
                            queue.push_front(reply.leader);
                        }
                        are_all_foreign = false;
                        error.message
                    }
                    Err(error) => {
                        let tls =
                            error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
                        are_all_foreign &= tls.is_some();
                        describe(&error)
                    }
                };
                problems.push(format!("{endpoint}: {problem}"));
            }
            let problems = problems.join("; ");
            if are_all_foreign {
                let message = format!(
                    "cannot authenticate the cluster, so the token was not sent: {problems}"
                );
                return Err(Failure::new(Code::Other, message)
                    .hint("check that the token is for this cluster, and that this machine's clock is right"));
            }
            if began.elapsed() >= limit {
                return Err(Failure::new(
                    Code::Unreachable,
                    format!("cannot reach the meta leader: {problems}"),
                )
                .hint("check the network and the meta nodes, then run this command again"));
            }
            sleep(ROUND_PAUSE).await;
        }
    }

    async fn exchange(
        &self,
        endpoint: &str,
        mut request: rpc::JoinRequest,
    ) -> io::Result<(rpc::JoinReply, IpAddr)> {
        let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(endpoint)).await??;
        socket.set_nodelay(true)?;
        let local = socket.local_addr()?.ip().to_canonical();
        if let Some(enrolment) = &mut request.enrolment
            && !enrolment.hosts.contains(&local.to_string())
        {
            enrolment.hosts.push(local.to_string());
        }
        let is_pinned = |der: &[u8]| self.token.pins.contains(&sha256(der));
        let reply = Box::pin(join::exchange(socket, is_pinned, &request));
        Ok((timeout(EXCHANGE_TIMEOUT, reply).await??, local))
    }
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
            "it closed the connection; it may be busy, or lack TLS or support for join tokens"
                .to_owned()
        }
        io::ErrorKind::TimedOut => "no answer in time".to_owned(),
        _ => error.to_string(),
    }
}

fn refused(error: MetaError, request: &rpc::JoinRequest) -> Failure {
    if request.enrolment.is_some() && error.reason != Reason::UnusableJoinToken {
        return Failure::from(error).hint(
            "correct the cause, then run this command again; --name chooses this host's name",
        );
    }
    let step = request.step();
    let is_final = matches!(error.code, MetaCode::NotFound | MetaCode::Conflict)
        && (step != Step::AddMetaNode || error.reason == Reason::UnusableJoinToken);
    Failure::from(error).hint(if is_final {
        "ask an administrator for a new token from `tidewater join-token create`"
    } else {
        "correct the cause, then run this command again; --address chooses this machine's address"
    })
}
