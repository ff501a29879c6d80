//! The hosts and processes that have a certificate, in `cert list` and before `cert revoke`.

use std::{collections::BTreeSet, path::Path, time::Duration};

use serde::Serialize;
use tidewater_base::process::runtime;
use tidewater_ca::{Authority, Certificate, Selection, read_lists};
use tidewater_proto::{rpc, tls};

use super::{
    online,
    publish::{Publisher, is_admin},
};
use crate::{
    commands::confirm,
    failure::Failure,
    output::{escaped, item},
};

/// Holders named in one question.
const NAMED_MAX: usize = 20;
/// Bounds the wait of `cert list --ca`, which must work without the cluster.
const LIST_TIMEOUT: Duration = Duration::from_secs(4);

fn fetch(
    publisher: &Publisher<'_>,
    request: rpc::RevokeCertificatesRequest,
) -> Result<rpc::CertificateHolders, Failure> {
    Ok(runtime()?.block_on(publisher.cluster()?.list_certificate_holders(request))?)
}

/// Asks before a revocation that would stop a running process, or whose effect is unknown.
pub(super) fn confirm_revocation(
    publisher: &Publisher<'_>,
    selection: &Selection,
    ca: Option<&Path>,
    yes: bool,
) -> Result<(), Failure> {
    // Without an admin's certificate, the revocation cannot be published, and so stops nothing.
    if !is_admin()? {
        return Ok(());
    }
    let mut lines = Vec::new();
    if selects_caller(selection)? {
        lines.push("your own access, because this command uses that certificate".to_owned());
    }
    match fetch(publisher, online::revocation(selection)?) {
        Ok(reply) => {
            lines.extend(running(&reply.holders));
            if let Some(ca) = ca.filter(|_| !reply.includes_servers)
                && Authority::open(ca)?.selects_a_server(selection)?
            {
                lines.push("any meta node or chunkserver that uses it".to_owned());
            }
        }
        Err(failure) => lines.push(format!("any holder; they cannot be listed: {failure}")),
    }
    if lines.is_empty() {
        return Ok(());
    }
    let effect = format!("The revocation stops:\n  {}", lines.join("\n  "));
    if yes {
        eprintln!("{effect}");
    }
    confirm(&format!("{effect}\nRevoke, which cannot be undone?"), yes)
}

fn selects_caller(selection: &Selection) -> Result<bool, Failure> {
    let Some(own) = tls::current()? else { return Ok(false) };
    let chain = own.chain();
    Ok(match selection {
        Selection::Name(name) => own.identity().name == *name,
        Selection::Serial(serial) => chain.iter().any(|link| link.serial == *serial),
        Selection::File(path) => {
            let lists = read_lists(path)?;
            lists
                .authorities()
                .first()
                .is_some_and(|first| chain.iter().any(|link| link.der == first.der))
        }
    })
}

fn running(holders: &[rpc::CertificateHolder]) -> Vec<String> {
    let running = holders.iter().filter(|holder| !holder.process.is_empty());
    let mut lines: Vec<_> = running
        .map(|holder| format!("on host {}: {}", escaped(&holder.host), escaped(&holder.process)))
        .collect();
    lines.sort();
    if lines.len() > NAMED_MAX {
        let omitted = lines.split_off(NAMED_MAX).len();
        lines.push(format!("and {omitted} more"));
    }
    lines
}

#[derive(Serialize)]
pub(super) struct Listed {
    #[serde(flatten)]
    certificate: Certificate,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    hosts: Vec<String>,
}

/// Adds the hosts that have each certificate, if the cluster can be asked.
pub(super) fn with_hosts(
    publisher: &Publisher<'_>,
    certificates: Vec<Certificate>,
) -> Result<Vec<Listed>, Failure> {
    let mut holders = Vec::new();
    if is_admin()? {
        let publisher = Publisher { timeout: publisher.timeout.min(LIST_TIMEOUT), ..*publisher };
        match fetch(&publisher, rpc::RevokeCertificatesRequest::default()) {
            Ok(reply) => holders = reply.holders,
            Err(failure) => eprintln!("note: the hosts are not listed: {failure}"),
        }
    }
    let known: BTreeSet<_> = holders.into_iter().map(|holder| (holder.line, holder.host)).collect();
    let listed = certificates.into_iter().map(|certificate| {
        let from_line = known.range((certificate.line.clone(), String::new())..);
        let own = from_line.take_while(|(line, _)| *line == certificate.line);
        Listed { hosts: own.map(|(_, host)| host.clone()).collect(), certificate }
    });
    Ok(listed.collect())
}

item! {
    "Certificate" for Listed, |self, _|
    name: self.certificate.serial;
    "NAME" => self.certificate.name,
    "ROLE" => self.certificate.role,
    "VOLUMES" => self.certificate.volumes.join(","),
    "SERIAL" => self.certificate.serial,
    "EXPIRES" => self.certificate.expires,
    "STATE" => self.certificate.state,
    "HOSTS" => if self.hosts.is_empty() { "-".to_owned() } else { self.hosts.join(",") },
}
