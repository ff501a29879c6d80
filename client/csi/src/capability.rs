//! The ways in which a volume may be used.

use crate::spec::{
    VolumeCapability,
    volume_capability::{AccessMode, AccessType, access_mode::Mode},
};

pub(crate) const FILE_SYSTEMS: [&str; 2] = ["ext4", "xfs"];

/// Returns the reason if no volume can be used as `capability` asks.
pub(crate) fn check(capability: &VolumeCapability) -> Result<(), String> {
    if capability.access_type.is_none() {
        return Err("a volume capability needs an access type: block or mount".to_owned());
    }
    if let Some(name) = file_system(capability).filter(|name| !FILE_SYSTEMS.contains(name)) {
        return Err(format!("the file system {name:?} is not supported; use ext4 or xfs"));
    }
    let is_block = matches!(capability.access_type, Some(AccessType::Block(_)));
    match mode(capability) {
        Mode::Unknown => Err("a volume capability needs a known access mode".to_owned()),
        Mode::MultiNodeMultiWriter if is_block => Ok(()),
        Mode::MultiNodeSingleWriter | Mode::MultiNodeMultiWriter => Err(
            "only a raw block volume with ReadWriteMany can be writable on two nodes, for live migration; set \
             `volumeMode: Block`, or use ReadWriteOnce, ReadWriteOncePod or ReadOnlyMany"
                .to_owned(),
        ),
        Mode::SingleNodeWriter
        | Mode::SingleNodeSingleWriter
        | Mode::SingleNodeMultiWriter
        | Mode::SingleNodeReaderOnly
        | Mode::MultiNodeReaderOnly => Ok(()),
    }
}

/// The file system that `capability` names, if any.
pub(crate) fn file_system(capability: &VolumeCapability) -> Option<&str> {
    match &capability.access_type {
        Some(AccessType::Mount(mount)) if !mount.fs_type.is_empty() => Some(&mount.fs_type),
        _ => None,
    }
}

pub(crate) fn mode(capability: &VolumeCapability) -> Mode {
    capability.access_mode.as_ref().map_or(Mode::Unknown, AccessMode::mode)
}
