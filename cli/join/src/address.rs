//! Finds the address at which other hosts will reach the first host.

use std::{
    fs,
    io::{self, IsTerminal as _},
    net::{IpAddr, Ipv4Addr},
};

use tidewater_base::failure::{Code, Failure};
use tidewater_proto::net::interfaces;

/// Prefixes of the interfaces that container engines and hypervisors create for their guests' private networks.
const GUEST_BRIDGES: [&str; 7] = ["docker", "virbr", "lxcbr", "lxdbr", "incusbr", "podman", "cni"];

/// Asks at a terminal if there are several. The default route is no guide, as storage often has its own network.
pub(super) fn find() -> Result<IpAddr, Failure> {
    let routes = fs::read_to_string("/proc/self/net/route").unwrap_or_default();
    let found = candidates(interfaces::addresses().into_iter().collect(), &routes);
    let problem = match found[..] {
        [only] => return Ok(only),
        [] => "this host has no network address".to_owned(),
        _ => {
            if io::stdin().is_terminal()
                && let Some(chosen) = ask(&found)
            {
                return Ok(chosen);
            }
            let listed: Vec<_> = found.iter().map(ToString::to_string).collect();
            format!("this host has several addresses: {}", listed.join(", "))
        }
    };
    Err(Failure::new(Code::Usage, problem)
        .hint("give --address the IP address at which the other hosts reach this one"))
}

/// Returns `None` at the end of the input.
fn ask(found: &[IpAddr]) -> Option<IpAddr> {
    for (index, address) in found.iter().enumerate() {
        eprintln!("  {}) {address}", index + 1);
    }
    loop {
        eprint!("At which address do the other hosts reach this one? [1-{}] ", found.len());
        let answer = io::stdin().lines().next()?.ok()?;
        if let Some(chosen) = choice(answer.trim(), found) {
            return Some(chosen);
        }
    }
}

fn choice(answer: &str, found: &[IpAddr]) -> Option<IpAddr> {
    match answer.parse::<usize>() {
        Ok(number) => found.get(number.checked_sub(1)?).copied(),
        Err(_) => answer.parse().ok(),
    }
}

/// IPv6 counts only without IPv4, because an interface usually has both.
fn candidates(mut addresses: Vec<IpAddr>, routes: &str) -> Vec<IpAddr> {
    addresses.retain(|address| match address {
        _ if address.is_loopback() => false,
        IpAddr::V4(v4) => !v4.is_link_local() && !is_on_guest_bridge(*v4, routes),
        IpAddr::V6(v6) => !v6.is_unicast_link_local(),
    });
    if addresses.iter().any(IpAddr::is_ipv4) {
        addresses.retain(IpAddr::is_ipv4);
    }
    addresses
}

/// `routes` is `/proc/net/route`, which prints addresses as hexadecimal numbers in the host's byte order.
fn is_on_guest_bridge(address: Ipv4Addr, routes: &str) -> bool {
    let bits = u32::from_ne_bytes(address.octets());
    routes.lines().any(|line| {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [interface, network, _, _, _, _, _, mask, ..] = columns[..] else { return false };
        let mask = u32::from_str_radix(mask, 16).unwrap_or_default();
        GUEST_BRIDGES.iter().any(|prefix| interface.starts_with(prefix))
            && mask != 0
            && u32::from_str_radix(network, 16) == Ok(bits & mask)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> Vec<IpAddr> {
        text.split_whitespace().map(|word| word.parse().expect("an address")).collect()
    }

    #[test]
    fn only_addresses_that_other_hosts_may_reach_are_candidates() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT
                      eth0 0000000A 00000000 0001 0 0 0 00FFFFFF 0 0 0
                      docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0";
        for (all, expected) in [
            ("127.0.0.1 ::1 fe80::1 169.254.3.4", ""),
            ("10.0.0.1 172.17.0.1 fd00::1", "10.0.0.1"),
            ("172.17.0.1 fd00::1", "fd00::1"),
            ("10.0.0.1 172.18.0.1", "10.0.0.1 172.18.0.1"),
        ] {
            assert_eq!(candidates(list(all), routes), list(expected), "{all}");
        }
    }

    #[test]
    fn an_answer_is_a_number_from_the_list_or_an_address() {
        let found = list("10.0.0.1 10.1.0.1");
        assert_eq!(choice("2", &found), Some(found[1]));
        assert_eq!(choice("10.0.0.1", &found), Some(found[0]));
        for answer in ["", "0", "3", "yes"] {
            assert_eq!(choice(answer, &found), None, "{answer}");
        }
    }
}
