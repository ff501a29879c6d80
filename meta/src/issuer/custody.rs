//! Keeps the issuing key on every voter that is not a witness, in a file outside the database.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use futures::future::join_all;
use rcgen::{KeyPair, PublicKeyData as _};
use tidewater_proto::{
    atomic_file::{self, Options},
    ids::MetaId,
    rpc::{self, offer_issuer_key_reply::KeyState},
    tls::{issuer_key, pki::Certificate},
};
use tokio::{
    sync::Mutex,
    task::spawn_blocking,
    time::{Instant, sleep, timeout},
};

use super::{IssuerChain, Issuing, credentials, signing::APPLY_TIMEOUT};
use crate::{
    consensus::{Consensus, Failure, Reply},
    diagnosis::{Finding, Warnings},
    raft::live::View,
    state::outcome::Rejected,
};

const FILE: &str = "issuer-key.pem";
const TICK: Duration = Duration::from_millis(500);
/// Intervals between rounds while a node lacks the key or does not answer, and otherwise.
const UNSETTLED_INTERVAL: Duration = Duration::from_secs(2);
const SETTLED_INTERVAL: Duration = Duration::from_secs(30);
/// How long to wait for other nodes to report whether they have the key. Shorter than a client's timeout for the leader.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// A new voter normally has the key well within this time.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// With fewer voters, the learners hold the key too, so that it survives the loss of a host.
const ENOUGH_VOTERS: usize = 3;

pub(super) const NO_HOLDER: &str = "no responding meta node has the issuing key; start one that has it, or run `tidewater cert delegate` again";

/// The key in this node's data directory. It is read for each use, so an operator can also copy it there.
pub(crate) struct KeyFile {
    path: PathBuf,
    is_witness: bool,
    /// Several holders offer the key to a new voter at once.
    writing: Mutex<()>,
}

fn parse_key(pem: &str, issuer: &Certificate) -> Option<KeyPair> {
    KeyPair::from_pem(pem).ok().filter(|key| key.der_bytes() == issuer.key)
}

fn write(path: &Path, pem: &str) -> io::Result<()> {
    atomic_file::replace(path, pem, Options { mode: 0o600, ..Options::default() })
}

impl KeyFile {
    pub(super) fn new(directory: &Path, is_witness: bool) -> Self {
        Self { path: directory.join(FILE), is_witness, writing: Mutex::default() }
    }

    pub(super) async fn read(&self, issuer: &Certificate) -> Option<KeyPair> {
        let path = self.path.clone();
        parse_key(&spawn_blocking(move || fs::read_to_string(path)).await.ok()?.ok()?, issuer)
    }

    fn is_wanted(&self, consensus: &Consensus) -> bool {
        !self.is_witness && candidates(consensus).contains_key(&consensus.id)
    }

    /// Answers an offer, and stores the key if the offer includes it.
    pub(crate) async fn accept(
        &self,
        consensus: &Consensus,
        offer: rpc::OfferIssuerKeyRequest,
    ) -> Reply<KeyState> {
        if offer.serial.is_empty() || !self.is_wanted(consensus) {
            return Ok(KeyState::Declined);
        }
        let current = |view: &View| {
            IssuerChain::of(&view.state).ok().filter(|chain| chain.own().serial == offer.serial)
        };
        let chain =
            consensus.wait_until(APPLY_TIMEOUT, "the issuer's certificate", current).await?;
        let _writing = self.writing.lock().await;
        if self.read(chain.own()).await.is_some() {
            return Ok(KeyState::Held);
        }
        if parse_key(&offer.key, chain.own()).is_none() {
            return Ok(KeyState::Wanted);
        }
        let path = self.path.clone();
        let written = spawn_blocking(move || write(&path, &offer.key)).await;
        if let Err(error) = written.map_err(|_| Failure::Stopping)? {
            tracing::warn!(path = %self.path.display(), %error, "cannot store the issuing key");
            return Ok(KeyState::Wanted);
        }
        tracing::info!("stored the issuing key");
        Ok(KeyState::Held)
    }

    async fn erase(&self) {
        let path = self.path.clone();
        if let Ok(Err(error)) = spawn_blocking(move || fs::remove_file(path)).await {
            tracing::warn!(%error, "cannot erase the issuing key");
        }
    }
}

/// The addresses of the nodes that should have the key. A witness whose role is not yet recorded may be included, but
/// it declines the key.
pub(super) fn candidates(consensus: &Consensus) -> BTreeMap<u64, String> {
    let members = consensus.members();
    let voters: Vec<_> = members.membership().voter_ids().collect();
    let view = consensus.view();
    let nodes = members.membership().nodes().filter(|&(id, _)| {
        (voters.contains(id) || voters.len() < ENOUGH_VOTERS) && !view.state.is_witness(*id)
    });
    nodes.map(|(&id, node)| (id, consensus.peers.address(id, &node.addr))).collect()
}

/// Returns the states of the candidates that answer, after giving `key` to those that want it.
async fn survey(
    consensus: &Consensus,
    issuer: &Certificate,
    key: Option<&str>,
) -> BTreeMap<u64, KeyState> {
    let Ok(credentials) = &credentials() else { return BTreeMap::new() };
    let limit = if key.is_some() { SETTLED_INTERVAL } else { SURVEY_TIMEOUT };
    let mut offers = Vec::new();
    for (id, address) in candidates(consensus) {
        offers.push(async move {
            let offered = timeout(limit, issuer_key::offer(credentials, &address, issuer, key));
            Some((id, offered.await.ok()?.ok()?))
        });
    }
    join_all(offers).await.into_iter().flatten().collect()
}

fn nodes_in(states: &BTreeMap<u64, KeyState>, wanted: KeyState) -> Vec<u64> {
    states.iter().filter(|(_, state)| **state == wanted).map(|(&id, _)| id).collect()
}

/// The responding nodes that have the key.
pub(crate) async fn holders(consensus: &Consensus) -> Vec<u64> {
    let Ok(chain) = IssuerChain::of(&consensus.view().state) else { return Vec::new() };
    nodes_in(&survey(consensus, chain.own(), None).await, KeyState::Held)
}

/// Fails if node `id` is the only one that has the issuing key. Waits briefly first, because a new node may be about to
/// receive the key.
pub(crate) async fn check_dispensable(consensus: &Consensus, id: u64) -> Result<(), Rejected> {
    let began = Instant::now();
    while holders(consensus).await == [id] {
        if began.elapsed() >= SURVEY_TIMEOUT {
            return Err(Rejected::conflict(format!(
                "only {} has the issuing key; first add or start another meta node that is not a witness",
                MetaId(id)
            )));
        }
        sleep(TICK).await;
    }
    Ok(())
}

fn problems(states: &BTreeMap<u64, KeyState>) -> Vec<(String, String)> {
    if nodes_in(states, KeyState::Held).is_empty() {
        return vec![("cluster".to_owned(), NO_HOLDER.to_owned())];
    }
    let message = "has not stored the issuing key; check its log and its free space";
    let lacking = nodes_in(states, KeyState::Wanted).into_iter();
    lacking.map(|id| (MetaId(id).to_string(), message.to_owned())).collect()
}

/// Runs on every meta node until it stops. Holders pass the key on, and the leader reports the nodes that lack it.
pub(crate) async fn run(consensus: &Consensus, issuing: &Issuing, warnings: &Warnings) {
    let mut surveyed = None;
    let mut next_round = Instant::now();
    let mut failing_since = None;
    loop {
        sleep(TICK).await;
        let Ok(chain) = IssuerChain::of(&consensus.view().state) else { continue };
        let leads = consensus.led_term().is_some();
        let nodes = candidates(consensus);
        let situation = Some((chain.own().serial.clone(), nodes.clone(), leads));
        if situation == surveyed && Instant::now() < next_round {
            continue;
        }
        surveyed = situation;
        next_round = Instant::now() + UNSETTLED_INTERVAL;
        let key = issuing.key.read(chain.own()).await.map(|key| key.serialize_pem());
        if key.is_none() && !leads {
            continue;
        }
        let states = survey(consensus, chain.own(), key.as_deref()).await;
        let holders = nodes_in(&states, KeyState::Held);
        if holders.len() == nodes.len() {
            next_round = Instant::now() + SETTLED_INTERVAL;
        }
        // A node that became a witness or left the voters keeps the key only until another node has it.
        if key.is_some()
            && !issuing.key.is_wanted(consensus)
            && holders.iter().any(|&id| id != consensus.id)
        {
            issuing.key.erase().await;
        }
        let found = if leads { problems(&states) } else { Vec::new() };
        failing_since = (!found.is_empty()).then(|| failing_since.unwrap_or_else(Instant::now));
        if failing_since.is_none_or(|since| since.elapsed() >= REPORTED_AFTER) {
            warnings.set(Finding::IssuerKeyMissing, found);
        }
    }
}
