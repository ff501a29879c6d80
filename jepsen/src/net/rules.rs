//! nftables ingress rules of a namespace.
#![deny(clippy::disallowed_methods, clippy::disallowed_types)]

use std::{collections::BTreeSet, net::Ipv4Addr};

/// Rules of one namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Rules {
    /// Source addresses whose packets are dropped.
    pub(super) deaf_to: BTreeSet<Ipv4Addr>,
    /// Source addresses whose large packets are dropped.
    pub(super) small_only: BTreeSet<Ipv4Addr>,
    /// Source addresses, each with a TCP port to which its packets are dropped.
    pub(super) closed: BTreeSet<(Ipv4Addr, u16)>,
    /// Percentage of the remaining packets to drop.
    pub(super) loss_percent: u8,
}

impl Rules {
    /// The rules as a script for `nft -f`, which replaces those before in one transaction.
    pub(super) fn text(&self) -> String {
        let mut text = "table ip tidewater\ndelete table ip tidewater\n".to_owned();
        if *self == Self::default() {
            return text;
        }
        text += "table ip tidewater {\n  chain input {\n    type filter hook input priority 0;\n";
        if !self.deaf_to.is_empty() {
            let from: Vec<_> = self.deaf_to.iter().map(ToString::to_string).collect();
            text.extend(["    ip saddr { ", &from.join(", "), " } counter drop\n"]);
        }
        for from in &self.small_only {
            text.extend(["    ip saddr ", &from.to_string(), " meta length > 1200 counter drop\n"]);
        }
        for (from, port) in &self.closed {
            text.extend(["    ip saddr ", &from.to_string(), " tcp dport ", &port.to_string()]);
            text += " counter drop\n";
        }
        // Use the random comparison only where both outcomes are possible.
        match self.loss_percent {
            0 => {}
            100.. => text += "    iifname \"eth0\" counter drop\n",
            some => {
                let some = some.to_string();
                text.extend(["    iifname \"eth0\" numgen random mod 100 < ", &some]);
                text += " counter drop\n";
            }
        }
        text + "  }\n}\n"
    }
}

/// Sums the drop counters in an `nft list` output.
pub(super) fn dropped(listing: &str) -> u64 {
    let after = listing.split("counter packets ").skip(1);
    after.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum()
}

/// Sums the throttled-packet counters in a `tc -s qdisc` output.
pub(super) fn held_up(listing: &str) -> u64 {
    let after = listing.split("overlimits ").skip(1);
    after.filter_map(|rest| rest.split(' ').next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_every_rule_are_added_up() {
        let listing =
            "ip saddr 1.2.3.4 counter packets 3 bytes 180 drop\n  counter packets 4 bytes 9 drop";
        assert_eq!(dropped(listing), 7);
        assert_eq!(dropped("table ip tidewater {\n}"), 0);
        assert_eq!(held_up(" Sent 9 bytes 1 pkt (dropped 2, overlimits 5 requeues 0)"), 5);
    }

    #[test]
    fn new_rules_replace_old_rules_and_an_empty_list_clears_them() {
        let none = Rules::default().text();
        assert!(none.ends_with("delete table ip tidewater\n"), "{none}");
        let some =
            Rules { deaf_to: [Ipv4Addr::LOCALHOST].into(), loss_percent: 7, ..Rules::default() }
                .text();
        assert!(some.starts_with(&none), "{some}");
        assert!(some.contains("ip saddr { 127.0.0.1 } counter drop"), "{some}");
        assert!(some.contains("mod 100 < 7 counter drop"), "{some}");
    }
}
