//! The server table of `predict status`.

use serde::Serialize;
use tidewater_proto::rpc;

use super::{cell, percent};
use crate::output::item;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ServerView {
    server: u64,
    capacity: f64,
    capacity_source: String,
    utilization: Option<f64>,
    peak_utilization: f64,
    limit: f64,
}

/// Orders the servers by their forecast peak relative to their limit, so that a shortened table keeps those at risk.
pub(super) fn busiest_first(servers: Vec<rpc::ServerOutlook>) -> Vec<ServerView> {
    let view = |outlook: rpc::ServerOutlook| ServerView {
        server: outlook.server,
        capacity: outlook.capacity,
        capacity_source: outlook.capacity_source,
        utilization: outlook.utilisation,
        peak_utilization: outlook.peak_utilisation,
        limit: outlook.limit,
    };
    let excess = |view: &ServerView| view.peak_utilization - view.limit;
    let mut views: Vec<_> = servers.into_iter().map(view).collect();
    views.sort_by(|a, b| excess(b).total_cmp(&excess(a)));
    views
}

item! {
    "ServerOutlook" for ServerView, |self, _|
    name: format!("s{}", self.server);
    "SERVER" => self.name(),
    "CAPACITY" => format!("{:.0} IOPS ({})", self.capacity, self.capacity_source),
    "UTILIZATION" => cell(self.utilization.map(percent)),
    "FORECAST PEAK" => percent(self.peak_utilization),
    "LIMIT" => percent(self.limit),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::Item;

    #[test]
    fn servers_above_their_limit_come_first() {
        let outlook = |(server, peak_utilisation, limit)| rpc::ServerOutlook {
            server,
            peak_utilisation,
            limit,
            ..Default::default()
        };
        let servers = [(1, 0.2, 0.8), (2, 0.75, 0.8), (3, 0.7, 0.5)].map(outlook);
        let names: Vec<_> = busiest_first(servers.into()).iter().map(Item::name).collect();
        assert_eq!(names, ["s3", "s2", "s1"]);
    }
}
