//! Finds the linear logical volumes on a guest's disk, without activating them on this host.
//!
//! The guest controls the metadata. Whatever it says, a logical volume stays within the partitions of its disk.

pub(super) mod label;
#[cfg(test)]
mod tests;
mod text;

use std::{collections::BTreeMap, fmt};

use serde::{Deserialize, Serialize};
use tidewater_client::{BlockDevice, DeviceInfo, Io, IoDone};
use tidewater_proto::{geometry::SECTOR_BYTES, units::ByteSize};

use self::{label::Label, text::Section};
use super::{Partition, head};
use crate::error::Result;

/// Bounds the search for file systems on one disk.
const VOLUMES_MAX: usize = 256;

/// A linear logical volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogicalVolume {
    /// `GROUP/VOLUME`.
    pub name: String,
    /// Its ranges of the disk in order, each with the number of its partition. There is at least one.
    pieces: Vec<Partition>,
}

impl fmt::Display for LogicalVolume {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name, ByteSize(self.size_bytes()))
    }
}

impl LogicalVolume {
    pub(crate) fn size_bytes(&self) -> u64 {
        self.pieces.iter().map(|piece| piece.size_bytes).sum()
    }

    /// The range that holds the file system's superblock.
    pub(crate) fn first_piece(&self) -> Partition {
        self.pieces[0]
    }

    /// Whether `name` is this volume's, as `GROUP/VOLUME` or as `VOLUME`.
    pub fn is_called(&self, name: &str) -> bool {
        self.name == name || self.name.split_once('/').is_some_and(|(_, own)| own == name)
    }

    /// Whether any of the volume's data is in the partition with this number.
    pub fn uses_partition(&self, number: u32) -> bool {
        self.pieces.iter().any(|piece| piece.number == number)
    }

    /// The offsets and lengths on the disk of a range of the logical volume.
    fn locate(&self, mut offset: u64, mut len: u64) -> Vec<(u64, usize)> {
        let mut ranges = Vec::new();
        for piece in &self.pieces {
            let taken = piece.size_bytes.saturating_sub(offset).min(len);
            if taken > 0 {
                ranges.push((piece.offset + offset, taken as usize));
            }
            offset = offset.saturating_sub(piece.size_bytes);
            len -= taken;
        }
        ranges
    }

    /// Runs an operation as one or more operations on the disk. Writes come only from the replay of a journal into an
    /// overlay. Returns an errno on failure.
    pub(crate) async fn submit<F>(&self, io: Io, on_disk: impl Fn(Io) -> F) -> Result<IoDone, i32>
    where
        F: Future<Output = Result<IoDone, i32>>,
    {
        let bounds =
            DeviceInfo { size_bytes: self.size_bytes(), read_only: false, fast_zero: false };
        io.check(bounds).map_err(|error| error.errno())?;
        match io {
            Io::Read { offset, len } => {
                let mut data = Vec::with_capacity(len as usize);
                for (offset, len) in self.locate(offset, len.into()) {
                    let IoDone::Data(part) = on_disk(Io::Read { offset, len: len as u32 }).await?
                    else {
                        return Err(libc::EIO);
                    };
                    data.extend_from_slice(&part);
                }
                Ok(IoDone::Data(data.into()))
            }
            Io::Write { offset, mut data, fua } => {
                for (offset, len) in self.locate(offset, data.len() as u64) {
                    on_disk(Io::Write { offset, data: data.split_to(len), fua }).await?;
                }
                Ok(IoDone::Done)
            }
            Io::Flush => on_disk(Io::Flush).await,
            Io::WriteZeroes { .. } | Io::CompareWrite { .. } | Io::Extents { .. } => {
                Err(libc::EOPNOTSUPP)
            }
        }
    }
}

/// The logical volumes in `partitions`. Adds those that cannot be mapped to `skipped`, with the reason.
pub(super) async fn read(
    device: &impl BlockDevice,
    partitions: &[Partition],
    skipped: &mut Vec<String>,
) -> Result<Vec<LogicalVolume>> {
    let mut members = BTreeMap::new();
    // The sequence number and text of each volume group. A crash can leave an earlier text on some members.
    let mut newest = BTreeMap::<String, (u64, String)>::new();
    let mut undescribed = BTreeMap::new();
    for &partition in partitions {
        // Damage in one partition of a backup must not hide the others.
        let Ok(head) = head(device, Some(partition)).await else {
            skipped.push(format!("partition {}, which cannot be read", partition.number));
            continue;
        };
        let Some(label) = Label::find(&head) else { continue };
        if members.contains_key(&label.id) {
            skipped.push(format!(
                "partition {}, which repeats an LVM physical volume",
                partition.number
            ));
            continue;
        }
        members.insert(label.id.clone(), partition);
        undescribed.insert(label.id.clone(), partition.number);
        let Some(text) = label.text(device, partition).await? else { continue };
        let Some((id, sequence)) = version(&text) else { continue };
        if newest.get(&id).is_none_or(|&(known, _)| known < sequence) {
            newest.insert(id, (sequence, text));
        }
    }

    let mut volumes = Vec::new();
    let mut examined = 0;
    for root in newest.values().filter_map(|(_, text)| Section::parse(text)) {
        let Some((group_name, section)) = root.sections().next() else { continue };
        for (_, physical) in
            section.section("physical_volumes").iter().flat_map(|all| all.sections())
        {
            undescribed.remove(&member_id(physical));
        }
        let group = Group { section, members: &members, disk_bytes: device.info().size_bytes };
        for (name, logical) in group.visible_volumes() {
            if examined == VOLUMES_MAX {
                skipped.push(format!("logical volume {group_name}/{name} and the later ones, which exceed the limit of {VOLUMES_MAX}"));
                break;
            }
            examined += 1;
            let pieces = group.pieces(name, logical);
            let name = format!("{group_name}/{name}");
            match pieces {
                Ok(pieces) => volumes.push(LogicalVolume { name, pieces }),
                Err(reason) => skipped.push(format!("logical volume {name}, which {reason}")),
            }
        }
    }
    for number in undescribed.into_values() {
        skipped.push(format!(
            "the LVM physical volume in partition {number}, which has no readable volume group"
        ));
    }
    Ok(volumes)
}

/// The volume group's id, and the sequence number of this text.
fn version(text: &str) -> Option<(String, u64)> {
    let root = Section::parse(text)?;
    let (_, group) = root.sections().next()?;
    Some((group.text("id")?.to_owned(), group.number("seqno")?))
}

fn member_id(physical: &Section<'_>) -> String {
    physical.text("id").unwrap_or_default().replace('-', "")
}

/// Why a logical volume cannot be mapped.
enum Unusable {
    Malformed,
    NotLinear(String),
    OnAnotherDisk,
    Merging,
}

impl fmt::Display for Unusable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Malformed => f.write_str("has invalid metadata"),
            Self::NotLinear(kind) => write!(f, "is of type {kind:?} instead of linear"),
            Self::OnAnotherDisk => f.write_str("continues on another disk"),
            Self::Merging => f.write_str("is being reverted to a snapshot"),
        }
    }
}

struct Group<'a> {
    section: &'a Section<'a>,
    /// The physical volumes on this disk, by id.
    members: &'a BTreeMap<String, Partition>,
    disk_bytes: u64,
}

impl<'a> Group<'a> {
    fn volumes(&self) -> impl Iterator<Item = (&'a str, &'a Section<'a>)> {
        self.section.section("logical_volumes").into_iter().flat_map(Section::sections)
    }

    /// Omits the parts of other volumes, such as the images of a mirror.
    fn visible_volumes(&self) -> impl Iterator<Item = (&'a str, &'a Section<'a>)> {
        let is_visible = |logical: &Section<'_>| {
            logical.list("status").iter().any(|flag| flag.text() == Some("VISIBLE"))
        };
        self.volumes().filter(move |(_, logical)| is_visible(logical))
    }

    fn pieces(&self, name: &str, logical: &Section<'_>) -> Result<Vec<Partition>, Unusable> {
        self.check_snapshots(name)?;
        let mut segments: Vec<_> = logical.sections().map(|(_, segment)| segment).collect();
        segments.sort_by_key(|segment| segment.number("start_extent"));
        let mut pieces = Vec::new();
        let mut size_bytes = 0;
        for segment in segments {
            let piece = self.piece(segment)?;
            if self.bytes(segment.number("start_extent")) != Some(size_bytes) {
                return Err(Unusable::Malformed);
            }
            size_bytes += piece.size_bytes;
            if size_bytes > self.disk_bytes {
                return Err(Unusable::Malformed);
            }
            pieces.push(piece);
        }
        if pieces.is_empty() { Err(Unusable::Malformed) } else { Ok(pieces) }
    }

    /// A snapshot's store and an origin that is being merged look linear, but their extents are not their contents.
    fn check_snapshots(&self, name: &str) -> Result<(), Unusable> {
        for (_, segment) in self.volumes().flat_map(|(_, logical)| logical.sections()) {
            if segment.text("cow_store") == Some(name) {
                return Err(Unusable::NotLinear("snapshot".to_owned()));
            }
            if segment.text("merging_store").is_some() && segment.text("origin") == Some(name) {
                return Err(Unusable::Merging);
            }
        }
        Ok(())
    }

    /// The size of a number of extents.
    fn bytes(&self, extents: Option<u64>) -> Option<u64> {
        extents?.checked_mul(self.section.number("extent_size")?)?.checked_mul(SECTOR_BYTES)
    }

    fn piece(&self, segment: &Section<'_>) -> Result<Partition, Unusable> {
        let kind = segment.text("type").ok_or(Unusable::Malformed)?;
        // LVM records a linear segment as one stripe.
        let ("striped", [member, first_extent]) = (kind, segment.list("stripes")) else {
            return Err(Unusable::NotLinear(kind.chars().take(32).collect()));
        };
        let physical =
            member.text().and_then(|name| self.section.section("physical_volumes")?.section(name));
        let physical = physical.ok_or(Unusable::Malformed)?;
        let partition = self.members.get(&member_id(physical)).ok_or(Unusable::OnAnotherDisk)?;
        let within_partition = || {
            let data_start = physical.number("pe_start")?.checked_mul(SECTOR_BYTES)?;
            let start = data_start.checked_add(self.bytes(first_extent.number())?)?;
            let size_bytes = self.bytes(segment.number("extent_count"))?;
            (size_bytes > 0 && start.checked_add(size_bytes)? <= partition.size_bytes)
                .then(|| Partition { offset: partition.offset + start, size_bytes, ..*partition })
        };
        within_partition().ok_or(Unusable::Malformed)
    }
}
