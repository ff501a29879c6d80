//! Finds the hosts and processes that have a certificate, for `cert list` and before a revocation.

use std::{collections::BTreeMap, time::Duration};

use tidewater_proto::{
    ids::MetaId,
    rpc::{self, CertificateHolder, PresentedCertificate},
    tls::pki::{Line, serial_number},
};

use super::certificates::parse_chain;
use crate::{
    consensus::{Consensus, Reply},
    fleet::Millis,
    health::holders::EXPIRE_AFTER,
    issuer::{IssuerChain, credentials, published},
    reports::Clients,
    state::ClusterState,
};

/// The time in which every process reports to a new leader.
const REPORTED_AFTER: Millis = 2_000;

/// The certificates that a request names.
struct Selection {
    name: String,
    serial: Vec<u8>,
    lines: Vec<Line>,
}

impl Selection {
    fn of(state: &ClusterState, request: rpc::RevokeCertificatesRequest) -> Reply<Self> {
        let mut selection = Self { name: request.name, serial: Vec::new(), lines: Vec::new() };
        if !request.serial.is_empty() {
            selection.serial = serial_number(&request.serial);
            // The line of a first certificate depends on its CA, which the request does not name.
            let mut authorities = credentials()?.roots();
            authorities.extend(IssuerChain::of(state).ok().map(|issuer| issuer.parent().clone()));
            let lines = authorities.iter().map(|ca| Line::of(&ca.subject, &selection.serial));
            selection.lines.extend(lines);
        }
        if !request.chain.is_empty() {
            selection.lines.push(parse_chain(&request.chain)?[0].line());
        }
        Ok(selection)
    }

    fn includes(&self, certificate: &PresentedCertificate) -> bool {
        if !self.name.is_empty() {
            return certificate.name == self.name;
        }
        self.lines.is_empty()
            || certificate.serial == self.serial
            || self.lines.iter().any(|line| certificate.lines.contains(&line.to_string()))
    }
}

pub(super) async fn list_certificate_holders(
    consensus: &Consensus,
    clients: &Clients,
    request: rpc::RevokeCertificatesRequest,
) -> Reply<rpc::CertificateHolders> {
    let term = consensus.linearized().await?;
    let listened = clients.holders().listened(consensus.now());
    tokio::time::sleep(Duration::from_millis(REPORTED_AFTER.saturating_sub(listened))).await;

    let state = &consensus.view().state;
    let now = consensus.now();
    let selection = Selection::of(state, request)?;
    let mut holders = servers(consensus, state, &selection)?;
    holders.extend(clients.processes().certificate_holders(now, |own| selection.includes(own)));
    // A program may have attached a volume before its first report.
    let heartbeats = clients.holders();
    let attachments = state.attachments.values().filter(|row| {
        !selection.name.is_empty()
            && row.holder.program == selection.name
            && heartbeats.age(term, row, now).is_none_or(|age| age < EXPIRE_AFTER)
    });
    holders.extend(attachments.map(|row| CertificateHolder {
        line: String::new(),
        host: row.holder.host.clone(),
        process: format!("the holder of volume {:?}", state.volume_name(row.volume)),
    }));
    let includes_servers = state.security.certificates.has_issuer();
    Ok(rpc::CertificateHolders { holders, includes_servers })
}

/// The meta nodes and chunkservers with a selected certificate, and the hosts that store one beside their own.
fn servers(
    consensus: &Consensus,
    state: &ClusterState,
    selection: &Selection,
) -> Reply<Vec<CertificateHolder>> {
    let mut hosts = BTreeMap::new();
    for server in state.servers.values() {
        hosts.insert(server.id.to_string(), server.topology.host.clone());
    }
    for (&id, node) in consensus.members().membership().nodes() {
        hosts.insert(MetaId(id).to_string(), state.meta_host(id).unwrap_or(&node.addr).to_owned());
    }
    let lists = published(state)?;
    let certificates = &state.security.certificates;
    let mut holders = Vec::new();
    for (line, row) in certificates.rows() {
        let certificate = PresentedCertificate {
            name: row.name.clone(),
            serial: row.serial.clone().into(),
            lines: vec![line.to_string()],
        };
        if !selection.includes(&certificate) || lists.names_line(line) || lists.names_replaced(line)
        {
            continue;
        }
        let of_host = row.host().and_then(|host| certificates.lines.get(&host.to_string()));
        for user in &of_host.unwrap_or(row).users {
            let Some(host) = hosts.get(user) else { continue };
            let process = if of_host.is_some() { String::new() } else { format!("server {user}") };
            holders.push(CertificateHolder { line: line.to_string(), host: host.clone(), process });
        }
    }
    Ok(holders)
}
