//! The value of `--disk`. A chunkserver gets a directory of its own on each disk, and leaves the other files alone.

use std::{
    fs,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    str::FromStr,
};

use tidewater_base::failure::{Code, Failure};

pub(super) const DIRECTORY: &str = "tidewater";
const TIERS: [&str; 3] = ["nvme", "ssd", "hdd"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Disk {
    path: PathBuf,
    pub(super) tier: Option<&'static str>,
}

impl FromStr for Disk {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // A path may contain colons, so only the name of a tier counts as a suffix.
        let suffixed = text.rsplit_once(':').and_then(|(path, suffix)| {
            let tier = TIERS.into_iter().find(|tier| tier.eq_ignore_ascii_case(suffix))?;
            Some((path, Some(tier)))
        });
        let (path, tier) = suffixed.unwrap_or((text, None));
        if path.is_empty() {
            return Err("expected DIR or DIR:TIER, such as /srv/disk1:hdd");
        }
        Ok(Self { path: path.into(), tier })
    }
}

impl Disk {
    /// The device's directory. Its parent must exist, so that a typo cannot put the data on the system disk.
    pub(super) fn directory(&self) -> Result<PathBuf, Failure> {
        let refused = |why: &str| {
            Failure::new(Code::Usage, format!("cannot use --disk {}: {why}", self.path.display()))
                .hint("give the directory at which the disk is mounted, optionally with :nvme, :ssd or :hdd")
        };
        let parent = match self.path.parent() {
            Some(parent) if self.path.ends_with(DIRECTORY) => Path::new(".").join(parent),
            _ => self.path.clone(),
        };
        let parent = fs::canonicalize(parent).map_err(|error| refused(&error.to_string()))?;
        if parent.metadata().is_ok_and(|found| found.file_type().is_block_device()) {
            return Err(refused("it is a block device, and Tidewater never formats one").hint(
                "create an XFS or ext4 file system on it, mount it through /etc/fstab, and give the mount point",
            ));
        }
        if !parent.is_dir() {
            return Err(refused("it is not a directory"));
        }
        Ok(parent.join(DIRECTORY))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_the_name_of_a_tier_is_split_from_the_path(path in "[a-c/:. ]{1,12}", index in 0..TIERS.len()) {
            let plain = Disk { path: path.clone().into(), tier: None };
            let suffixed = format!("{path}:{}", TIERS[index].to_uppercase());
            prop_assert_eq!(path.parse::<Disk>(), Ok(plain.clone()));
            let expected = Disk { tier: Some(TIERS[index]), ..plain };
            prop_assert_eq!(suffixed.parse::<Disk>(), Ok(expected));
        }
    }
}
