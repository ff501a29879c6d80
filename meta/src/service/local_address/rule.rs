#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! Decides whether a chunkserver may register an address that only its own host can use.
//!
//! Only addresses show that a cluster spans hosts. Host labels do not, because the servers of one machine may have
//! several.

use std::net::IpAddr;

use tidewater_proto::ids::{MetaId, ServerId};

/// A chunkserver that asks to register a [host-local](is_host_local) address.
pub(super) struct Applicant<'a> {
    /// `None` if the server is new.
    pub(super) id: Option<ServerId>,
    pub(super) host: &'a str,
    /// The addresses of its network interfaces. Empty if unknown, as with releases before 0.4.0.
    pub(super) own: &'a [IpAddr],
}

pub(super) struct MetaNode {
    pub(super) id: MetaId,
    pub(super) addresses: Vec<IpAddr>,
}

/// A registered chunkserver.
pub(super) struct Server<'a> {
    pub(super) id: ServerId,
    pub(super) host: &'a str,
    /// The addresses of its shards.
    pub(super) addresses: Vec<IpAddr>,
    pub(super) is_up: bool,
}

impl Server<'_> {
    fn is_host_local(&self) -> bool {
        self.addresses.iter().any(|&address| is_host_local(address))
    }
}

/// Whether another host that dials `address` cannot reach its owner.
///
/// An IPv6 link-local address needs the name of an interface, which differs between hosts. An IPv4 link-local address
/// does not, and works for the hosts of one link.
pub(super) fn is_host_local(address: IpAddr) -> bool {
    let address = address.to_canonical();
    let needs_scope = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    address.is_loopback() || address.is_unspecified() || needs_scope
}

/// Names a process on another host, if that is a reason to refuse `applicant`.
pub(super) fn remote_peer(
    applicant: &Applicant<'_>,
    metas: &[MetaNode],
    servers: &[Server<'_>],
) -> Option<String> {
    if applicant.own.is_empty() {
        return None;
    }
    // A cluster works if its chunkservers and clients share one host, wherever its meta nodes are. A refusal must
    // neither take away the replicas of such a cluster, nor keep it from growing.
    let is_registered = servers.iter().any(|s| Some(s.id) == applicant.id && s.is_host_local());
    let joins_one_host = servers.iter().all(Server::is_host_local)
        && servers.iter().any(|server| server.host == applicant.host);
    if is_registered || joins_one_host {
        return None;
    }
    let is_here =
        |address: IpAddr| is_host_local(address) || applicant.own.contains(&address.to_canonical());
    let elsewhere = |addresses: &[IpAddr]| {
        addresses.first().copied().filter(|_| !addresses.iter().copied().any(is_here))
    };
    let meta = metas.iter().find_map(|meta| {
        elsewhere(&meta.addresses).map(|address| format!("{} at {address}", meta.id))
    });
    // The address of a server that is down may be one that this host used to have.
    let mut others = servers.iter().filter(|s| s.is_up && Some(s.id) != applicant.id);
    meta.or_else(|| {
        others.find_map(|server| {
            elsewhere(&server.addresses).map(|address| format!("{} at {address}", server.id))
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOOPBACK: &str = "127.0.0.1";
    const HERE: &str = "10.0.0.1";
    const THERE: &str = "10.0.0.2";

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn server(id: u64, host: &'static str, address: &str) -> Server<'static> {
        Server { id: ServerId(id), host, addresses: vec![ip(address)], is_up: true }
    }

    /// Judges a server with the label `here`, in a cluster whose meta node has the addresses `meta`.
    fn judge(id: Option<u64>, meta: &[&str], servers: &[Server<'_>]) -> Option<String> {
        let own = [ip(LOOPBACK), ip(HERE)];
        let applicant = Applicant { id: id.map(ServerId), host: "here", own: &own };
        let meta = MetaNode { id: MetaId(1), addresses: meta.iter().copied().map(ip).collect() };
        remote_peer(&applicant, &[meta], servers)
    }

    #[test]
    fn loopback_wildcard_and_scoped_addresses_are_host_local() {
        for local in
            ["127.0.0.1", "127.0.2.1", "::1", "::ffff:127.0.0.1", "0.0.0.0", "::", "fe80::1"]
        {
            assert!(is_host_local(ip(local)), "{local}");
        }
        for shared in ["10.0.0.1", "169.254.0.1", "fd00::1", "::ffff:10.0.0.1"] {
            assert!(!is_host_local(ip(shared)), "{shared}");
        }
    }

    #[test]
    fn a_meta_node_or_a_running_server_on_another_host_refuses_the_address() {
        assert_eq!(judge(None, &[THERE], &[]).as_deref(), Some("m1 at 10.0.0.2"));
        let remote = [server(1, "here", THERE)];
        assert_eq!(judge(None, &[HERE], &remote).as_deref(), Some("s1 at 10.0.0.2"));
        // The second host of a cluster that began on one machine.
        assert!(judge(None, &[THERE], &[server(1, "there", LOOPBACK)]).is_some());
        // A known server has lost its configuration.
        assert!(judge(Some(1), &[THERE], &[server(1, "here", HERE)]).is_some());
    }

    #[test]
    fn one_machine_may_use_any_labels_and_any_of_its_addresses() {
        let servers = [server(1, "a", "127.0.2.1"), server(2, "b", HERE)];
        for meta in [&[LOOPBACK][..], &[HERE], &["::ffff:10.0.0.1"], &["fd00::9", HERE], &[]] {
            assert_eq!(judge(None, meta, &servers), None, "{meta:?}");
        }
    }

    #[test]
    fn the_former_address_of_one_machine_is_not_another_host() {
        let stopped = Server { is_up: false, ..server(2, "b", THERE) };
        assert_eq!(judge(Some(1), &[LOOPBACK], &[server(1, "a", THERE), stopped]), None);
    }

    #[test]
    fn servers_that_already_share_one_host_may_restart_and_grow() {
        let mixed = [server(1, "a", LOOPBACK), server(2, "b", THERE)];
        assert_eq!(judge(Some(1), &[THERE], &mixed), None);
        assert_eq!(judge(None, &[THERE], &[server(1, "here", LOOPBACK)]), None);
    }

    #[test]
    fn a_server_that_reports_no_interfaces_is_accepted() {
        let applicant = Applicant { id: None, host: "here", own: &[] };
        assert_eq!(remote_peer(&applicant, &[], &[server(1, "there", THERE)]), None);
    }
}
