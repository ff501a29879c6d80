//! The values of `--disk` and `--journal`.

use std::{convert::Infallible, path::PathBuf, str::FromStr};

use tidewater_base::config::TierName;

const TIERS: [TierName; 3] = [TierName::Nvme, TierName::Ssd, TierName::Hdd];

pub(super) fn tier_name(tier: TierName) -> &'static str {
    match tier {
        TierName::Nvme => "nvme",
        TierName::Ssd => "ssd",
        TierName::Hdd => "hdd",
    }
}

/// A block device, or the directory at which a disk is mounted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DiskArg {
    pub(super) path: PathBuf,
    pub(super) tier: Option<TierName>,
}

impl FromStr for DiskArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // A path may contain colons, so only the name of a tier counts as a suffix.
        let suffixed = text.rsplit_once(':').and_then(|(path, suffix)| {
            let tier =
                TIERS.into_iter().find(|&tier| tier_name(tier).eq_ignore_ascii_case(suffix))?;
            Some((path, Some(tier)))
        });
        let (path, tier) = suffixed.unwrap_or((text, None));
        if path.is_empty() {
            return Err("expected DISK or DISK:TIER, such as /dev/sdb:hdd");
        }
        Ok(Self { path: path.into(), tier })
    }
}

/// The place of a new chunkserver's data directory.
#[derive(Clone, Debug)]
pub(crate) enum JournalArg {
    System,
    Disk(PathBuf),
}

impl FromStr for JournalArg {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Ok(if text == "system" { Self::System } else { Self::Disk(text.into()) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_the_name_of_a_tier_is_split_from_the_path(path in "[a-c/:. ]{1,12}", index in 0..TIERS.len()) {
            let plain = DiskArg { path: path.clone().into(), tier: None };
            let suffixed = format!("{path}:{}", tier_name(TIERS[index]).to_uppercase());
            prop_assert_eq!(path.parse::<DiskArg>(), Ok(plain.clone()));
            let expected = DiskArg { tier: Some(TIERS[index]), ..plain };
            prop_assert_eq!(suffixed.parse::<DiskArg>(), Ok(expected));
        }
    }
}
