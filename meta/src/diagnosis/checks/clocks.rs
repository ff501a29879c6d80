//! Hosts whose wall clocks are wrong.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use tidewater_proto::{protection::readable_time, units::counted};

use crate::{
    diagnosis::{Observations, Problem},
    health::clocks::{Reading, reference},
    state::ClusterState,
};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// One finding per host. If all clocks are wrong by the same amount, only an impossible date shows that.
pub(crate) fn wrong(state: &ClusterState, observed: &Observations) -> Vec<Problem> {
    let chunkservers = observed.server_reports(state).filter_map(|(id, health)| {
        // A leader that is slow declares nobody dead, so the last heartbeat may be old.
        let (heard, _) = observed.detector.heartbeats.last_heard(id, observed.now);
        let is_recent = observed.now.saturating_sub(heard?) < MINUTE_MS;
        let host = host_or_id(&state.servers.get(&id)?.topology.host, id);
        is_recent.then_some((host, health.wall_ms))
    });
    // The leader comes last, and so wins a tie.
    let meta_nodes = observed.meta_reports().map(|(id, health)| {
        (host_or_id(state.meta_host(id.0).unwrap_or_default(), id), health.wall_ms)
    });
    let servers: Vec<_> = chunkservers.chain(meta_nodes).collect();
    let mut found: BTreeMap<_, _> = disputing(state, observed).collect();
    found.extend(differing(&servers, &observed.clocks.clients));
    found.into_iter().collect()
}

fn host_or_id(host: &str, id: impl std::fmt::Display) -> String {
    if host.is_empty() { id.to_string() } else { host.to_owned() }
}

/// Compares all clocks with that of most servers' hosts. Clients have no say, because they are not trusted.
fn differing(servers: &[(String, u64)], clients: &[(String, u64)]) -> BTreeMap<String, String> {
    fn readings(reports: &[(String, u64)]) -> Vec<Reading<'_>> {
        // An earlier release reports no time.
        let known = reports.iter().filter(|(_, wall_ms)| *wall_ms != 0);
        known.map(|(host, wall_ms)| Reading { host, wall_ms: *wall_ms }).collect()
    }
    let servers = readings(servers);
    let reference = reference(&servers);
    let wrong = readings(clients).into_iter().chain(servers).filter_map(|reading| {
        let error = match reference {
            Some(reference) if reading.agrees_with(reference) => return None,
            Some(reference) => format!(
                "is {} {} that of host {}",
                span(reading.wall_ms.abs_diff(reference.wall_ms)),
                if reading.wall_ms > reference.wall_ms { "ahead of" } else { "behind" },
                reference.host
            ),
            None if reading.is_plausible() => return None,
            None => {
                let day = readable_time(reading.wall_ms / DAY_MS * DAY_MS);
                format!(
                    "shows {}, which is before this release",
                    day.trim_end_matches("T00:00:00Z")
                )
            }
        };
        Some((reading.host.to_owned(), format!("the clock of host {} {error}", reading.host)))
    });
    wrong.collect()
}

/// Rounds coarsely, so that the message does not change with the age of the reports.
fn span(ms: u64) -> String {
    let units = [(DAY_MS, "day"), (HOUR_MS, "hour")];
    let fitting = units.into_iter().find(|(unit_ms, _)| ms >= unit_ms * 3 / 2);
    let (unit_ms, noun) = fitting.unwrap_or((MINUTE_MS, "minute"));
    counted(ms.saturating_add(unit_ms / 2) / unit_ms, noun)
}

/// The hosts of the servers that are down, and from whose addresses the leader's certificate is refused as out of date.
fn disputing(state: &ClusterState, observed: &Observations) -> impl Iterator<Item = Problem> {
    let disputes =
        |address: SocketAddr| observed.clocks.disputes.contains(&address.ip().to_canonical());
    let chunkservers = state
        .servers
        .values()
        .filter(|row| disputes(row.address.control) && !observed.servers[row.id].is_up())
        .map(|row| host_or_id(&row.topology.host, row.id));
    let meta_nodes = observed
        .clocks
        .meta_addresses
        .iter()
        .filter(|&(id, &address)| {
            disputes(address) && observed.peers.get(id).is_some_and(Result::is_err)
        })
        .map(|(id, _)| host_or_id(state.meta_host(id.0).unwrap_or_default(), id));
    let hosts: BTreeSet<_> = chunkservers.chain(meta_nodes).collect();
    hosts.into_iter().map(|host| {
        let message = format!(
            "the clock of host {host} is far from the meta leader's: the host refuses the leader's certificate as \
             expired or not yet valid"
        );
        (host, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes each host's clock error in hours.
    fn messages(servers: &[(&str, i64)], clients: &[(&str, i64)]) -> Vec<String> {
        let reports = |errors: &[(&str, i64)]| -> Vec<_> {
            let time = |hours: i64| (21_000 * 24 + hours).cast_unsigned() * HOUR_MS;
            errors.iter().map(|&(host, hours)| (host.to_owned(), time(hours))).collect()
        };
        differing(&reports(servers), &reports(clients)).into_values().collect()
    }

    #[test]
    fn most_hosts_outvote_the_leader_and_any_number_of_clients() {
        assert!(messages(&[("a", 0), ("b", 0)], &[("c", 0)]).is_empty());
        assert_eq!(
            messages(&[("a", 0), ("b", 0), ("c", 4_800), ("c", 4_800), ("c", 4_800)], &[]),
            ["the clock of host c is 200 days ahead of that of host b"]
        );
        assert_eq!(
            messages(&[("a", 0)], &[("b", -2), ("c", -2)]),
            [
                "the clock of host b is 2 hours behind that of host a",
                "the clock of host c is 2 hours behind that of host a"
            ]
        );
    }

    #[test]
    fn impossible_date_is_wrong_even_on_most_or_all_hosts() {
        const RESET: i64 = -3_000 * 24;
        assert_eq!(messages(&[("a", 0), ("b", RESET), ("c", RESET)], &[]).len(), 2);
        assert_eq!(
            messages(&[("a", RESET)], &[]),
            ["the clock of host a shows 2019-04-14, which is before this release"]
        );
    }
}
