#![deny(clippy::disallowed_methods, clippy::disallowed_types)]
//! The rules for the dates of certificates.
//!
//! A certificate that starts in the future was issued under a clock that was ahead, or is read under a clock that is
//! behind. No process can tell these cases apart, so each rule must be safe in both (INV-CLOCK).

use super::{certificate::Certificate, lineage::Line};
use crate::clock::EARLIEST_SECONDS;

/// Certificates start to be valid this long before they are issued, to allow for clock differences.
pub const BACKDATE_SECONDS: i64 = 60 * 60;
/// States the lifetime of a certificate whose dates are further apart than that.
const LIFETIME_URI: &str = "urn:tidewater:lifetime:";

/// The dates of a certificate, in Unix seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// The start of the validity period.
    pub from: i64,
    /// The end of the validity period.
    pub until: i64,
    /// The time from issue to expiry, which a renewal keeps.
    pub lifetime: i64,
}

impl Validity {
    /// The dates of a certificate that is issued at `now`. `previous_until` is the expiry of the certificate that it
    /// renews. A renewal never expires earlier than that, or a clock that is behind would renew it into the past.
    pub fn issued_at(now: i64, lifetime: i64, previous_until: i64) -> Self {
        let until = now.saturating_add(lifetime).max(previous_until);
        Self { from: now - BACKDATE_SECONDS, until, lifetime }
    }

    /// Whether at most `percent_left` of the lifetime remains, or the start is in the future. QEMU and earlier
    /// releases refuse a certificate until its start.
    pub fn is_due(self, now: i64, percent_left: i64) -> bool {
        (EARLIEST_SECONDS..self.from).contains(&now)
            || self.until - now <= self.lifetime.saturating_mul(percent_left) / 100
    }

    /// States the lifetime among a certificate's URI names if, and only if, the dates would suggest a longer one.
    pub fn record_lifetime(self, uris: &mut Vec<String>) {
        uris.retain(|uri| !uri.starts_with(LIFETIME_URI));
        if self.until - self.from - BACKDATE_SECONDS > self.lifetime {
            uris.push(format!("{LIFETIME_URI}{}", self.lifetime));
        }
    }

    fn new(from: i64, until: i64, uris: &[String]) -> Self {
        let span = until - from;
        let dated = if span > BACKDATE_SECONDS { span - BACKDATE_SECONDS } else { span };
        let stated = uris.iter().find_map(|uri| uri.strip_prefix(LIFETIME_URI)?.parse().ok());
        let stated = stated.filter(|seconds| (1..dated).contains(seconds));
        Self { from, until, lifetime: stated.unwrap_or(dated) }
    }
}

impl Certificate {
    /// The certificate's dates and lifetime.
    pub fn validity(&self) -> Validity {
        Validity::new(self.from, self.until, &self.uris())
    }
}

/// The time at which a process checks the dates of `chain`. `own_from` is the start of the process's own certificate.
///
/// That is `now`, except for a certificate that the cluster maintains and that starts in the future. Refusing such a
/// certificate would prevent its own renewal. The clock may be behind instead, so the certificate must also outlast
/// `own_from`. The result is never before `now`, so an expired certificate is always refused.
pub(super) fn verification_time(chain: &[Certificate], now: i64, own_from: i64) -> i64 {
    let start = chain.iter().map(|link| link.from).fold(now, i64::max);
    let is_maintained =
        |leaf: &Certificate| Line::embedded(&leaf.serial).is_some() && leaf.is_renewable();
    if start > now && chain.first().is_some_and(is_maintained) { start.max(own_from) } else { now }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const DAY: i64 = 24 * 60 * 60;
    const LIFETIME: i64 = 365 * DAY;
    const TODAY: i64 = EARLIEST_SECONDS + 1_000 * DAY;

    /// Renews the certificate if it is due, and reads the result as a process would.
    fn maintain(old: Validity, now: i64) -> Validity {
        if !old.is_due(now, 50) {
            return old;
        }
        let new = Validity::issued_at(now, old.lifetime, old.until);
        let mut uris = vec![format!("{LIFETIME_URI}1")];
        new.record_lifetime(&mut uris);
        Validity::new(new.from, new.until, &uris)
    }

    proptest! {
        #[test]
        fn one_renewal_repairs_a_certificate_after_any_wrong_clocks(
            offsets in prop::collection::vec(-4_000..4_000_i64, 1..8),
        ) {
            let mut validity = Validity::issued_at(TODAY, LIFETIME, 0);
            for now in offsets.into_iter().map(|days| TODAY + days * DAY).chain([TODAY]) {
                let before = validity;
                validity = maintain(before, now);
                prop_assert!(validity.until >= before.until, "INV-CLOCK: renewed into the past");
                prop_assert_eq!(validity.lifetime, LIFETIME);
                prop_assert!(!validity.is_due(now, 50), "the renewal would repeat");
            }
            prop_assert!((validity.from..validity.until).contains(&TODAY));
        }
    }
}
