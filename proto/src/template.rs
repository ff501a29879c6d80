//! Retired templates: volumes that exist only for their clones.
//!
//! The name is the only record of a retirement, so every listing shows it and a rename undoes it. The suffix contains
//! the volume's own id, so a restored copy with the same name is an ordinary volume.

use crate::ids::VolumeId;

const MARK: &str = ".retired-template-";

/// The name that retires a volume. It keeps the prefix, and so stays under the same quotas.
pub fn retired_name(name: &str, id: VolumeId) -> String {
    format!("{name}{MARK}{}", id.0)
}

/// The name that a volume had before it was retired, or `None` if it is not retired.
pub fn former_name(name: &str, id: VolumeId) -> Option<&str> {
    let (former, digits) = name.rsplit_once(MARK)?;
    (digits == id.0.to_string()).then_some(former)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_retires_only_the_volume_whose_id_it_ends_with() {
        let name = retired_name("images/base", VolumeId(17));
        assert_eq!(former_name(&name, VolumeId(17)), Some("images/base"));
        assert_eq!(former_name(&name, VolumeId(7)), None);
        assert_eq!(former_name(&format!("{name}-copy"), VolumeId(17)), None);
    }
}
