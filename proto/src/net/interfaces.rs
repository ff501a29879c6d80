//! The IP addresses of this host.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv6Addr},
};

/// Returns the addresses in this process's network namespace, or none if they are unknown.
///
/// Reads `/proc`, because a service may be denied the netlink socket that `getifaddrs` needs.
pub fn addresses() -> BTreeSet<IpAddr> {
    let Ok(routes) = fs::read_to_string("/proc/self/net/fib_trie") else {
        return BTreeSet::new();
    };
    // The file does not exist if IPv6 is disabled.
    let interfaces = fs::read_to_string("/proc/self/net/if_inet6").unwrap_or_default();
    ipv4(&routes).into_iter().chain(ipv6(&interfaces)).collect()
}

/// Parses `fib_trie`, in which each leaf is followed by its routes.
fn ipv4(routes: &str) -> Vec<IpAddr> {
    let mut found = Vec::new();
    let mut leaf: Option<IpAddr> = None;
    for line in routes.lines().map(str::trim) {
        if let Some(address) = line.strip_prefix("|-- ") {
            leaf = address.parse().ok();
        } else if line.starts_with("/32 host LOCAL") {
            found.extend(leaf);
        }
    }
    found
}

/// Parses `if_inet6`, in which each line begins with an address as 32 hexadecimal digits.
fn ipv6(interfaces: &str) -> Vec<IpAddr> {
    let parse = |line: &str| {
        let bits = u128::from_str_radix(line.split_whitespace().next()?, 16).ok()?;
        Some(IpAddr::V6(Ipv6Addr::from(bits)))
    };
    interfaces.lines().filter_map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_addresses_of_interfaces_are_listed() {
        let routes = "Local:
  +-- 10.0.0.0/24 2 0 2
     |-- 10.0.0.0
        /24 link UNICAST
     |-- 10.0.0.2
        /32 link UNICAST
        /32 host LOCAL
     |-- 10.0.0.255
        /32 link BROADCAST
";
        assert_eq!(ipv4(routes), [IpAddr::from([10, 0, 0, 2])]);
        let interfaces = "fd000000000000000000000000000002 04 40 00 82     eth0\n";
        assert_eq!(ipv6(interfaces), [IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, 2])]);
    }
}
