//! The cluster's issuer, an intermediate CA (ADR 0027).
//!
//! The leader decides what to sign and records it in Raft. Any node that has the key then signs that record, so the
//! leader itself needs no key, and every certificate is on record before it exists.

pub(crate) mod custody;
pub(crate) mod signing;

use futures::{StreamExt as _, stream::FuturesUnordered};
use ring::rand::{SecureRandom as _, SystemRandom};
use tidewater_proto::{
    clock::EARLIEST_SECONDS,
    protection::readable_time,
    rpc,
    tls::{
        self, Credentials, issuer_key,
        pki::{BACKDATE_SECONDS, Certificate, Line, Revocations, Validity},
    },
};
use tokio::sync::{Mutex, MutexGuard};

use self::custody::KeyFile;
use crate::{
    config::MetaConfig,
    consensus::{Consensus, Reply},
    state::{
        ClusterState,
        certificates::{LineRow, ListOrder, Op},
        command::Command,
        outcome::Rejected,
        table::Single,
    },
};

const RENEWAL_LOCKS: usize = 32;
/// Repeated requests get the same renewed certificate for this long, or for a tenth of its lifetime if that is shorter.
const SHARED_SECONDS_MAX: i64 = 60;

/// A node's part in issuing.
pub(crate) struct Issuing {
    pub(crate) key: KeyFile,
    /// Held from a decision until its signature, so that the next decision cannot overwrite the record.
    turn: Mutex<()>,
    /// Renewals take one of these locks instead of `turn`, because only renewals of the same certificate line conflict.
    renewals: [Mutex<()>; RENEWAL_LOCKS],
    lists: Mutex<()>,
}

/// The issuer's certificate, the CA that delegated to it, and any CAs above that one.
pub(crate) struct IssuerChain(Vec<Certificate>);

/// The leader's use of the issuer for one request.
pub(crate) struct Turn<'a> {
    consensus: &'a Consensus,
    key: &'a KeyFile,
    /// Hold this from [`Self::list`] until the list is published.
    pub(crate) lists: &'a Mutex<()>,
    pub(crate) chain: IssuerChain,
    _guard: MutexGuard<'a, ()>,
}

pub(crate) fn credentials() -> Result<Credentials, Rejected> {
    tls::current()
        .ok()
        .flatten()
        .ok_or_else(|| Rejected::conflict("this meta node does not use TLS"))
}

pub(crate) fn published(state: &ClusterState) -> Result<Revocations, Rejected> {
    Revocations::parse(state.security.revocations.pem().as_bytes()).map_err(Rejected::invalid)
}

pub(crate) fn now_seconds(consensus: &Consensus) -> i64 {
    (consensus.wall_ms() / 1_000).cast_signed()
}

impl IssuerChain {
    pub(crate) fn parse(pem: &str) -> Result<Self, Rejected> {
        let chain = Certificate::parse_chain(pem.as_bytes()).unwrap_or_default();
        if chain.len() < 2 || !chain[0].is_delegate() {
            return Err(Rejected::invalid(
                "expected an issuer from `tidewater cert delegate`, followed by its CA",
            ));
        }
        Ok(Self(chain))
    }

    pub(crate) fn of(state: &ClusterState) -> Result<Self, Rejected> {
        let missing = "the cluster has no issuer; give --ca, or run `tidewater cert delegate` once";
        let pem = state.security.certificates.issuer.get(&Single);
        Self::parse(pem.ok_or_else(|| Rejected::conflict(missing))?)
    }

    pub(crate) fn own(&self) -> &Certificate {
        &self.0[0]
    }

    pub(crate) fn parent(&self) -> &Certificate {
        &self.0[1]
    }

    pub(crate) fn links(&self) -> &[Certificate] {
        &self.0
    }

    pub(crate) fn expires_seconds(&self) -> i64 {
        self.0.iter().map(|link| link.until).min().unwrap_or_default()
    }

    /// The contents of `ca-cert.pem` for a new TLS directory.
    ///
    /// `cert delegate` may have signed the root again to permit an intermediate CA. That copy comes last, because
    /// QEMU and libnbd use the last certificate with the right name.
    pub(crate) fn trusted_pem(&self) -> Result<String, Rejected> {
        let mut roots = credentials()?.roots();
        if !roots.contains(self.parent()) && roots.iter().any(|root| root.key == self.parent().key)
        {
            roots.push(self.parent().clone());
        }
        Ok(roots.iter().map(Certificate::pem).collect())
    }

    /// Refuses to manage a certificate from another CA, because that CA's revocation lists would not cover the renewed
    /// certificate.
    pub(crate) fn check_covers(&self, chain: &[Certificate]) -> Result<(), Rejected> {
        if self.parent().answers_for(chain) && !chain[0].is_ca {
            return Ok(());
        }
        Err(Rejected::conflict(format!(
            "the cluster renews and revokes only the certificates that {} has issued to processes and people",
            self.parent().name
        )))
    }
}

impl Issuing {
    pub(crate) fn new(config: &MetaConfig) -> Self {
        Self {
            key: KeyFile::new(&config.dir, config.witness),
            turn: Mutex::default(),
            renewals: Default::default(),
            lists: Mutex::default(),
        }
    }

    pub(crate) async fn turn<'a>(&'a self, consensus: &'a Consensus) -> Reply<Turn<'a>> {
        self.begin(consensus, &self.turn).await
    }

    pub(crate) async fn turn_of<'a>(
        &'a self,
        consensus: &'a Consensus,
        line: Line,
    ) -> Reply<Turn<'a>> {
        let index =
            xxhash_rust::xxh3::xxh3_64(line.to_string().as_bytes()) as usize % RENEWAL_LOCKS;
        self.begin(consensus, &self.renewals[index]).await
    }

    /// Fails during a restore, when the chunkservers may not have returned the latest revocations yet.
    async fn begin<'a>(&'a self, consensus: &'a Consensus, lock: &'a Mutex<()>) -> Reply<Turn<'a>> {
        let guard = lock.lock().await;
        consensus.authoritative().await?;
        let chain = IssuerChain::of(&consensus.view().state)?;
        Ok(Turn { consensus, key: &self.key, lists: &self.lists, chain, _guard: guard })
    }
}

impl Turn<'_> {
    pub(crate) async fn record(&self, line: Line, row: LineRow) -> Reply<()> {
        let op = Op::Record { line: line.to_string(), row: Box::new(row) };
        self.consensus.propose(Command::Certificates(op)).await.map(drop)
    }

    /// Issues the next certificate of `line`, with a new serial number and new dates. Returns its chain in PEM. For a
    /// renewal, `row` has the dates of the previous certificate.
    pub(crate) async fn issue(
        &self,
        line: Line,
        mut row: LineRow,
        lifetime_seconds: i64,
    ) -> Reply<String> {
        let mut suffix = [0; 5];
        SystemRandom::new().fill(&mut suffix).expect("the kernel provides random bytes");
        let now = now_seconds(self.consensus);
        if now < EARLIEST_SECONDS {
            let time = readable_time(self.consensus.wall_ms());
            let message =
                format!("the meta leader's clock shows {time}; correct it, and try again");
            return Err(Rejected::conflict(message).into());
        }
        let mut validity = Validity::issued_at(now, lifetime_seconds, row.until_seconds);
        validity.until = validity.until.min(self.chain.expires_seconds());
        validity.record_lifetime(&mut row.uris);
        row.serial = line.serial(suffix);
        row.from_seconds = validity.from;
        row.until_seconds = validity.until;
        signing::check(&row)?;
        let serial = row.serial.clone();
        self.record(line, row).await?;
        self.certificate(serial).await
    }

    /// Like [`Self::issue`]. Processes that share a certificate, or repeat a request that timed out, get the same renewal.
    pub(crate) async fn renew(
        &self,
        line: Line,
        old: LineRow,
        lifetime_seconds: i64,
    ) -> Reply<String> {
        let latest =
            self.consensus.view().state.security.certificates.lines.get(&line.to_string()).cloned();
        let now = now_seconds(self.consensus);
        let recent = now - SHARED_SECONDS_MAX.min(lifetime_seconds / 10)..=now;
        let shared = latest.filter(|latest| {
            recent.contains(&(latest.from_seconds + BACKDATE_SECONDS))
                && latest.until_seconds > old.until_seconds
                && (&latest.public_key, &latest.uris) == (&old.public_key, &old.uris)
                && Line::embedded(&latest.serial).is_some()
        });
        match shared {
            Some(latest) => self.certificate(latest.serial).await,
            None => self.issue(line, old, lifetime_seconds).await,
        }
    }

    async fn certificate(&self, serial: Vec<u8>) -> Reply<String> {
        let request =
            rpc::SignRecordedRequest { certificate_serial: serial.into(), list_number: 0 };
        let pem = self.sign(&request).await?;
        // The issuer may have been revoked, or its CA may have name constraints.
        let chain = Certificate::parse_chain(pem.as_bytes()).unwrap_or_default();
        credentials()?.verify(&chain).map_err(|reason| {
            Rejected::conflict(format!("peers would reject the new certificate: {reason}"))
        })?;
        Ok(pem)
    }

    /// Signs a revocation list that adds `serials` to the issuer's published ones.
    pub(crate) async fn list(
        &self,
        serials: Vec<Vec<u8>>,
    ) -> Reply<rpc::PublishRevocationsRequest> {
        let last = self
            .consensus
            .view()
            .state
            .security
            .certificates
            .next_list
            .get(&Single)
            .map(|order| order.number);
        let number = last.unwrap_or_default() + 1;
        let order = ListOrder { number, serials: serials.into_iter().collect() };
        self.consensus.propose(Command::Certificates(Op::OrderList(order))).await?;
        let request = rpc::SignRecordedRequest { list_number: number, ..Default::default() };
        Ok(rpc::PublishRevocationsRequest { pem: self.sign(&request).await? })
    }

    /// Asks all possible holders at once, so that a dead one causes no delay.
    async fn sign(&self, request: &rpc::SignRecordedRequest) -> Reply<String> {
        if let Ok(pem) = signing::sign_recorded(self.consensus, self.key, request).await {
            return Ok(pem);
        }
        let credentials = credentials()?;
        let mut calls = FuturesUnordered::new();
        for (_, address) in custody::candidates(self.consensus) {
            if let Ok(mut client) = issuer_key::client(&credentials, &address) {
                calls.push(async move { client.sign_recorded(request.clone()).await });
            }
        }
        while let Some(reply) = calls.next().await {
            match reply {
                Ok(reply) => return Ok(reply.into_inner().pem),
                Err(status) => tracing::debug!(%status, "a meta node did not sign"),
            }
        }
        Err(Rejected::conflict(custody::NO_HOLDER).into())
    }
}
