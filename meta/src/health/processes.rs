#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The latest TLS reports of gateways and clients, which the cluster does not register.

use std::{collections::BTreeMap, net::SocketAddr};

use prost::Message;
use tidewater_proto::rpc::{CertificateHolder, PresentedCertificate, ProcessReport, TlsHealth};

use crate::fleet::Millis;

/// Silence after which a process may have exited, so that only its revocation lists are still checked.
const SILENT_MS: Millis = 5_000;
/// Silence after which a process is forgotten. By then, its attachments are reported as silent.
const FORGOTTEN_MS: Millis = 30_000;
const PROCESSES_MAX: usize = 20_000;
const EXPIRING_MAX: usize = 16;
const TEXT_BYTES_MAX: usize = 512;

/// A process and its latest TLS report.
pub(crate) struct Reporter {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    pub(crate) tls: TlsHealth,
}

/// Decides which checks apply to a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A meta node, a chunkserver or a gateway.
    Server,
    /// A process that accepts no TLS connections.
    Client,
    /// A gateway or client that has stalled or exited.
    Silent,
}

/// The part of a process's identity that survives a restart.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Service {
    host: String,
    caller: String,
    is_gateway: bool,
}

struct LatestReport {
    certificate: PresentedCertificate,
    clients: Vec<PresentedCertificate>,
    first: Millis,
    last: Millis,
    tls: TlsHealth,
    wall_ms: u64,
    metrics: Option<SocketAddr>,
}

/// Reports by service and process id.
#[derive(Default)]
pub(crate) struct Processes {
    reports: BTreeMap<(Service, u32), LatestReport>,
    pruned: Millis,
    /// The services that fell silent when a certificate expired, each with that certificate's subject.
    expired: BTreeMap<Service, String>,
}

impl Processes {
    pub(crate) fn heard(
        &mut self,
        caller: String,
        certificate: PresentedCertificate,
        report: ProcessReport,
        now: Millis,
    ) {
        if now.saturating_sub(self.pruned) >= SILENT_MS {
            self.pruned = now;
            self.reports.retain(|_, heard| now.saturating_sub(heard.last) < FORGOTTEN_MS);
        }
        let ProcessReport { mut host, pid, is_gateway, tls, clients, wall_ms, metrics_address } =
            report;
        // A message of any size would otherwise stay in memory.
        let is_bounded = |client: &PresentedCertificate| client.encoded_len() <= TEXT_BYTES_MAX;
        let clients = clients.into_iter().filter(is_bounded);
        let clients = clients.take(PresentedCertificate::PER_REPORT_MAX).collect();
        // Whether a gateway admits plaintext NBD clients is its owner's choice.
        let mut tls = TlsHealth { accepts_plaintext: false, ..tls.unwrap_or_default() };
        tls.expiring.truncate(EXPIRING_MAX);
        tls.expiring.shrink_to_fit();
        let names = tls.expiring.iter_mut().flat_map(|due| [&mut due.subject, &mut due.authority]);
        for text in names.chain([&mut host, &mut tls.reload_failure, &mut tls.renewal_failure]) {
            *text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].replace(char::is_control, "?");
        }
        let key = (Service { host, caller, is_gateway }, pid);
        self.expired.remove(&key.0);
        let first = self.reports.get(&key).map(|heard| heard.first);
        if first.is_some() || self.reports.len() < PROCESSES_MAX {
            self.reports.insert(
                key,
                LatestReport {
                    certificate,
                    clients,
                    first: first.unwrap_or(now),
                    last: now,
                    tls,
                    wall_ms,
                    metrics: metrics_address.parse().ok(),
                },
            );
        }
    }

    /// The processes that may still run. One that fell silent before a similar one started was restarted.
    pub(crate) fn reporters(&self, now: Millis) -> Vec<Reporter> {
        let mut started = BTreeMap::<&Service, Millis>::new();
        for ((service, _), heard) in &self.reports {
            let latest = started.entry(service).or_default();
            *latest = heard.first.max(*latest);
        }
        let reporters = self.reports.iter().filter_map(|((service, pid), heard)| {
            let silence = now.saturating_sub(heard.last);
            let is_restarted = silence >= SILENT_MS && started[service] > heard.last;
            // An admin's commands exit without notice, often just before the publication that they caused.
            let has_exited =
                silence >= SILENT_MS && !service.is_gateway && service.caller.starts_with("admin:");
            if is_restarted || has_exited || silence >= FORGOTTEN_MS {
                return None;
            }
            let Service { host, caller, is_gateway } = service;
            let (label, kind) =
                if *is_gateway { ("gateway", Kind::Server) } else { ("client", Kind::Client) };
            Some(Reporter {
                name: format!("{label} {caller} on {host}, pid {pid}"),
                kind: if silence >= SILENT_MS { Kind::Silent } else { kind },
                tls: heard.tls.clone(),
            })
        });
        reporters.collect()
    }

    /// The host and the metrics address of each running gateway. A program may not choose what Prometheus scrapes.
    pub(crate) fn gateway_metrics(&self, now: Millis) -> Vec<(String, SocketAddr)> {
        let gateways = self.reports.iter().filter(|((service, _), heard)| {
            let is_trusted =
                ["server:", "admin:"].iter().any(|role| service.caller.starts_with(role));
            service.is_gateway && is_trusted && now.saturating_sub(heard.last) < SILENT_MS
        });
        gateways
            .filter_map(|((service, _), heard)| Some((service.host.clone(), heard.metrics?)))
            .collect()
    }

    /// The running processes, and the connected clients of gateways, whose certificates are `selected`.
    pub(crate) fn certificate_holders(
        &self,
        now: Millis,
        selected: impl Fn(&PresentedCertificate) -> bool,
    ) -> Vec<CertificateHolder> {
        let running =
            self.reports.iter().filter(|(_, heard)| now.saturating_sub(heard.last) < SILENT_MS);
        let mut holders = Vec::new();
        for ((service, pid), heard) in running {
            let kind = if service.is_gateway { "gateway" } else { "client" };
            let process = format!("{kind} {}, pid {pid}", service.caller);
            let holder =
                |line, process| CertificateHolder { line, host: service.host.clone(), process };
            // Without a line, `cert list` does not show the gateway's host as one that has the client's certificate.
            if heard.clients.iter().any(&selected) {
                holders.push(holder(String::new(), format!("an NBD client of {process}")));
            }
            if let Some(line) = heard.certificate.lines.first()
                && selected(&heard.certificate)
            {
                holders.push(holder(line.clone(), process));
            }
        }
        holders
    }

    /// A subject and a message for each process that can no longer report, because its certificate has expired. It is
    /// listed until it reports again, or its host no longer `holds` a volume. Call this about once a second.
    pub(crate) fn locked_out(
        &mut self,
        (now, unix_ms): (Millis, u64),
        holds: impl Fn(&str) -> bool,
    ) -> Vec<(String, String)> {
        for ((service, _), heard) in &self.reports {
            let silence = now.saturating_sub(heard.last);
            let last_ms = unix_ms.saturating_sub(silence);
            let cause = heard.tls.expiring.iter().find(|due| {
                let expiry_ms = due.at_seconds.unsigned_abs().saturating_mul(1_000);
                expiry_ms <= unix_ms && expiry_ms.abs_diff(last_ms) <= SILENT_MS
            });
            if let Some(cause) = cause.filter(|_| (SILENT_MS..2 * SILENT_MS).contains(&silence)) {
                self.expired.insert(service.clone(), cause.subject.clone());
            }
        }
        self.expired.retain(|service, _| holds(&service.host));
        let finding = |(Service { host, caller, .. }, subject): (&Service, &String)| {
            let message = format!(
                "the certificate of {subject} has expired, so its I/O waits; issue the certificate again, and do not \
                 detach its volumes"
            );
            (format!("{caller} on {host}"), message)
        };
        self.expired.iter().map(finding).collect()
    }

    /// The hosts of the processes that are [locked out](Self::locked_out).
    pub(crate) fn locked_out_hosts(&self) -> impl Iterator<Item = &str> {
        self.expired.keys().map(|service| service.host.as_str())
    }

    /// The host and the Unix time in the latest report of each running process.
    pub(crate) fn clocks(&self, now: Millis) -> Vec<(String, u64)> {
        let running =
            self.reports.iter().filter(|(_, heard)| now.saturating_sub(heard.last) < SILENT_MS);
        running.map(|((service, _), heard)| (service.host.clone(), heard.wall_ms)).collect()
    }

    /// The hosts from which a process has reported.
    pub(crate) fn hosts(&self) -> impl Iterator<Item = &str> {
        self.reports.keys().map(|(service, _)| service.host.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_admin_command_is_not_listed() {
        let mut processes = Processes::default();
        processes.heard(
            "admin:alice".to_owned(),
            PresentedCertificate::default(),
            ProcessReport::default(),
            0,
        );
        assert_eq!(processes.reporters(0).len(), 1);
        assert!(processes.reporters(SILENT_MS).is_empty());
    }

    #[test]
    fn silent_process_is_listed_until_it_restarts_or_is_forgotten() {
        let mut processes = Processes::default();
        let mut report = |host: &str, pid, now| {
            let report = ProcessReport {
                host: host.to_owned(),
                pid,
                is_gateway: true,
                ..Default::default()
            };
            processes.heard("server:g".to_owned(), PresentedCertificate::default(), report, now);
        };
        report("a", 1, 0);
        report("b\n", 1, 0);
        report("a", 2, SILENT_MS);
        let listed = |now| -> Vec<_> {
            processes.reporters(now).into_iter().map(|found| (found.name, found.kind)).collect()
        };
        let restarted = "gateway server:g on a, pid 2".to_owned();
        let stalled = "gateway server:g on b?, pid 1".to_owned();
        assert_eq!(listed(SILENT_MS), [(restarted.clone(), Kind::Server), (stalled, Kind::Silent)]);
        assert_eq!(listed(FORGOTTEN_MS), [(restarted, Kind::Silent)]);
    }
}
