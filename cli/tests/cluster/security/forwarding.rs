//! Calls that a follower forwards to the leader keep their client's identity, and gain no rights.

use bytes::Bytes;
use hyper_util::rt::TokioIo;
use prost::Message as _;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use tidewater_cli::harness::wait_until;
use tidewater_proto::{
    meta_client::forwarding::FORWARDED_TO,
    rpc::{
        self, forwarding_client::ForwardingClient, meta_client::MetaClient,
        volumes_client::VolumesClient,
    },
    tls::{Role, key_pair_files},
};
use tokio::{net::TcpStream, runtime::Runtime};
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};

use super::{
    callers::{Caller, Callers, Kind, OTHER, OWN},
    site::Site,
};
use crate::shell::LIMIT;

/// Indexes of meta nodes.
const FOLLOWER: usize = 0;
const LEADER: usize = 1;

struct Stage {
    runtime: Runtime,
    callers: Callers,
    site: Site,
}

impl Stage {
    fn start() -> Self {
        let mut site = Site::new(3, 1);
        let callers = Callers::new(&site);
        site.start_all("require");
        for name in [OWN, OTHER] {
            let create = format!("volume create {name} --size 1MiB --replicas 1");
            site.until("alice", &create, |ran| ran.code == 0 || ran.code == 4);
        }
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Self { runtime: runtime.expect("a runtime"), callers, site }
    }

    /// A channel on which `caller` asks for forwarding.
    fn channel(&self, node: usize, caller: &Caller) -> Channel {
        let address = self.site.metas[node];
        let caller = caller.clone();
        let connector = tower::service_fn(move |_| {
            let caller = caller.clone();
            async move { caller.connect(TcpStream::connect(address).await?).await.map(TokioIo::new) }
        });
        let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
        let endpoint = endpoint.user_agent("tidewater-forward/").expect("a header");
        endpoint.connect_with_connector_lazy(connector)
    }

    /// Repeats `call` until it gets a final answer while [`LEADER`] leads.
    fn answer<T>(&self, call: impl AsyncFn() -> Result<T, Status>) -> Result<T, Code> {
        let attempt = || {
            self.site.until("alice", "cluster transfer-leader 2", |ran| ran.code == 0);
            match self.runtime.block_on(call()) {
                Err(status) if status.code() == Code::Unavailable => Err(status.to_string()),
                answer => Ok(answer.map_err(|status| status.code())),
            }
        };
        wait_until("a final answer", LIMIT, attempt).expect("answered")
    }

    /// Looks up a volume through the follower.
    fn get(&self, role: Role, volume: &str) -> Result<Response<rpc::Volume>, Code> {
        self.answer(async || {
            let channel = self.channel(FOLLOWER, self.callers.with_role(role));
            let request = rpc::GetVolumeRequest { name: volume.to_owned() };
            MetaClient::new(channel).get_volume(request).await
        })
    }

    /// The certificate in the directory `name`.
    fn chain(&self, name: &str, role: Role) -> Vec<Bytes> {
        let file = self.site.path(name).join(key_pair_files(role)[0]);
        vec![CertificateDer::from_pem_file(file).expect("readable").to_vec().into()]
    }

    /// Makes the holder of `role` forward the lookup of a volume to the leader, for the client with `chain`.
    fn forward(&self, role: Role, chain: Vec<Bytes>, volume: &str) -> Result<(), Code> {
        let message = rpc::GetVolumeRequest { name: volume.to_owned() }.encode_to_vec();
        let length = u32::try_from(message.len()).expect("short").to_be_bytes();
        let request = rpc::ForwardRequest {
            path: "/tidewater.v1.Meta/GetVolume".to_owned(),
            body: [&[0], &length[..], &message].concat().into(),
            chain,
            unreachable: String::new(),
            via: vec![1],
        };
        self.answer(async || {
            let channel = self.channel(LEADER, self.callers.with_role(role));
            ForwardingClient::new(channel).forward(request.clone()).await.map(drop)
        })
    }

    fn check_grants(&self) {
        let own = self.get(Role::Program, OWN).expect("granted");
        assert_eq!(own.get_ref().name, OWN);
        assert!(own.metadata().contains_key(FORWARDED_TO));
        assert_eq!(self.get(Role::Program, OTHER).err(), Some(Code::PermissionDenied));
        assert!(self.get(Role::Viewer, OTHER).is_ok());

        // The leader decides by itself, whatever the forwarding server may do.
        let program = || self.chain(OWN, Role::Program);
        assert_eq!(self.forward(Role::Server, program(), OWN), Ok(()));
        assert_eq!(self.forward(Role::Server, program(), OTHER), Err(Code::PermissionDenied));
    }

    fn check_actor(&self) {
        let created = self.answer(async || {
            let channel = self.channel(FOLLOWER, self.callers.with_role(Role::Admin));
            let name = "forwarded".to_owned();
            let volume =
                rpc::CreateVolumeRequest { name, size_bytes: 1 << 20, ..Default::default() };
            let request = rpc::NewVolumeRequest { volume: Some(volume), ..Default::default() };
            VolumesClient::new(channel).create_volume(request).await.map(drop)
        });
        assert!(matches!(created, Ok(()) | Err(Code::AlreadyExists)), "{created:?}");
        self.site.until("alice", "event list -o jsonl", |ran| {
            ran.stdout
                .lines()
                .any(|line| line.contains("forwarded") && line.contains("admin:alice"))
        });
    }

    fn check_refusals(&self) {
        for role in [Role::Admin, Role::Viewer, Role::Program] {
            let answer = self.forward(role, self.chain("alice", Role::Admin), OWN);
            assert_eq!(answer, Err(Code::PermissionDenied), "{role:?} forwards");
        }
        for name in ["expired-admin", "revoked-admin", "foreign-admin"] {
            let answer = self.forward(Role::Server, self.chain(name, Role::Admin), OWN);
            assert_eq!(answer, Err(Code::Unauthenticated), "{name}");
        }
        for chain in [Vec::new(), vec![Bytes::from_static(b"no certificate")]] {
            assert_eq!(self.forward(Role::Server, chain, OWN), Err(Code::Unauthenticated));
        }
    }

    /// Returns the error of a plaintext caller that asks the follower to forward a call.
    fn refusal_of_plaintext(&self) -> Code {
        let plaintext = self.callers.0.iter().find(|caller| caller.kind == Kind::Plaintext);
        let refused = self.answer(async || {
            let channel = self.channel(FOLLOWER, plaintext.expect("one of each kind"));
            let request = rpc::GetVolumeRequest { name: OWN.to_owned() };
            match MetaClient::new(channel).get_volume(request).await {
                Err(status) if status.metadata().contains_key("tidewater-leader") => {
                    Ok(status.code())
                }
                Err(status) => Err(status),
                Ok(reply) => {
                    let leader = reply.metadata().get(FORWARDED_TO);
                    assert!(leader.is_none(), "forwarded to {leader:?}");
                    Err(Status::unavailable("the follower has become the leader"))
                }
            }
        });
        refused.unwrap_or_else(|code| code)
    }
}

#[test]
fn a_forwarded_caller_has_exactly_its_own_rights() {
    let mut stage = Stage::start();
    stage.check_grants();
    stage.check_actor();
    stage.check_refusals();
    assert_eq!(stage.refusal_of_plaintext(), Code::Unauthenticated);

    // This follower trusts a plaintext caller, but the leader must not.
    stage.site.start("m1", "prefer");
    assert!(stage.get(Role::Program, OWN).is_ok());
    assert_eq!(stage.refusal_of_plaintext(), Code::Unavailable, "a redirect");
}
