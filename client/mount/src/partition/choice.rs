//! Chooses among the partitions and logical volumes of a disk image, and names what it leaves out.

use std::cmp::Reverse;

use tidewater_client::BlockDevice;

use super::{LogicalVolume, Partition, Partitions, head, lvm, table};
use crate::{
    error::{Error, Result},
    file_system::has_signature,
};

/// The part of a disk to mount. With neither a partition nor a logical volume, it is the entire disk.
#[derive(Debug, Default)]
pub(crate) struct Choice {
    pub(crate) partition: Option<Partition>,
    pub(crate) logical_volume: Option<LogicalVolume>,
    pub(crate) contents: Contents,
}

/// What a disk holds.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    pub(crate) partitions: Vec<Partition>,
    pub(crate) logical_volumes: Vec<LogicalVolume>,
    /// Each part that cannot be mounted, with the reason.
    pub(crate) skipped: Vec<String>,
}

impl Contents {
    async fn read(device: &impl BlockDevice) -> Result<Self> {
        let table::Table { partitions, beyond_end } = table::read(device).await?;
        let beyond = |partition| format!("partition {partition}, which ends beyond the volume");
        let mut skipped: Vec<_> = beyond_end.iter().map(beyond).collect();
        let entire = [Partition { number: 0, offset: 0, size_bytes: device.info().size_bytes }];
        let members = if partitions.is_empty() { &entire[..] } else { &partitions };
        let mut logical_volumes = lvm::read(device, members, &mut skipped).await?;
        if !device.info().read_only {
            // A writable mount tells metadata from file contents by their offsets on the disk.
            let writable = |volume| format!("logical volume {volume}, which needs --read-only");
            skipped.extend(logical_volumes.drain(..).map(writable));
        }
        Ok(Self { partitions, logical_volumes, skipped })
    }

    fn describe(&self) -> String {
        let mut parts = vec![match &self.partitions[..] {
            [] => "it has no usable partitions".to_owned(),
            all => format!("its partitions are {}", list(all)),
        }];
        if !self.logical_volumes.is_empty() {
            parts.push(format!("its LVM logical volumes are {}", list(&self.logical_volumes)));
        }
        parts.extend(self.skipped.iter().map(|part| format!("skipped {part}")));
        parts.join("; ")
    }

    /// Finds the logical volume called `GROUP/VOLUME`, or the only one called `VOLUME`.
    fn named(&self, wanted: &str) -> Result<LogicalVolume> {
        let is_wanted = |volume: &&LogicalVolume| volume.is_called(wanted);
        let matches: Vec<_> = self.logical_volumes.iter().filter(is_wanted).collect();
        if let [volume] = matches[..] {
            return Ok(volume.clone());
        }
        let count = if matches.is_empty() { "no" } else { "more than one" };
        Err(Error::NoPartition {
            problem: format!("it has {count} logical volume {wanted:?}; {}", self.describe()),
        })
    }
}

fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

impl Choice {
    /// The range in which the file system starts, or `None` for the entire disk.
    pub(crate) fn start(&self) -> Option<Partition> {
        self.logical_volume.as_ref().map(LogicalVolume::first_piece).or(self.partition)
    }

    fn size_bytes(&self) -> Option<u64> {
        let of_partition = self.partition.map(|partition| partition.size_bytes);
        self.logical_volume.as_ref().map(LogicalVolume::size_bytes).or(of_partition)
    }

    fn of_logical_volume(volume: LogicalVolume) -> Self {
        Self { logical_volume: Some(volume), ..Self::default() }
    }

    fn of_partition(partition: Partition) -> Self {
        Self { partition: Some(partition), ..Self::default() }
    }

    /// Tells the user about the parts that are not mounted.
    pub(crate) fn notes(&self) -> Vec<String> {
        let Contents { partitions, logical_volumes, skipped } = &self.contents;
        let mut notes = Vec::new();
        let mounted = match (&self.logical_volume, self.partition) {
            (Some(volume), _) => format!("mounted LVM logical volume {volume}"),
            (None, Some(partition)) => format!("mounted partition {partition}"),
            (None, None) => return notes,
        };
        let partitions: Vec<_> =
            partitions.iter().filter(|&&other| Some(other) != self.partition).collect();
        if !partitions.is_empty() {
            notes.push(format!("{mounted}; --partition selects another: {}", list(&partitions)));
        }
        let volumes: Vec<_> = logical_volumes
            .iter()
            .filter(|&other| Some(other) != self.logical_volume.as_ref())
            .collect();
        if !volumes.is_empty() {
            notes.push(format!(
                "{mounted}; --logical-volume selects another in LVM: {}",
                list(&volumes)
            ));
        }
        notes.extend(skipped.iter().map(|part| format!("skipped {part}")));
        notes
    }
}

pub(crate) async fn choose(device: &impl BlockDevice, wanted: &Partitions) -> Result<Choice> {
    let contents = match wanted {
        Partitions::Ignore => return Ok(Choice::default()),
        // Some file systems keep an earlier table in their first sector, and hybrid ISO images have both.
        Partitions::Detect if has_signature(&head(device, None).await?) => {
            return Ok(Choice::default());
        }
        _ => Contents::read(device).await?,
    };
    let volumes = contents.logical_volumes.iter().cloned();
    let choice = match *wanted {
        Partitions::LogicalVolume(ref name) => {
            Some(Choice::of_logical_volume(contents.named(name)?))
        }
        Partitions::Select(number) => {
            let Some(&partition) = contents.partitions.iter().find(|one| one.number == number)
            else {
                let problem = format!("it has no partition {number}; {}", contents.describe());
                return Err(Error::NoPartition { problem });
            };
            let head = head(device, Some(partition)).await?;
            if has_signature(&head) || lvm::label::Label::find(&head).is_none() {
                Some(Choice::of_partition(partition))
            } else {
                let inside = volumes.filter(|volume| volume.uses_partition(number));
                largest_file_system(device, inside.map(Choice::of_logical_volume).collect()).await?
            }
        }
        Partitions::Ignore | Partitions::Detect => {
            let partitions = contents.partitions.iter().copied().map(Choice::of_partition);
            let all: Vec<_> = partitions.chain(volumes.map(Choice::of_logical_volume)).collect();
            if all.is_empty() && contents.skipped.is_empty() {
                return Ok(Choice::default());
            }
            largest_file_system(device, all).await?
        }
    };
    let Some(choice) = choice else {
        let reason = format!("no known file system was found; {}", contents.describe());
        let hint = "choose a part with --partition or --logical-volume; for LUKS and skipped parts, clone the snapshot or \
                    restore the backup, and attach it as a raw device with --partitions";
        return Err(Error::with_hint(reason, hint));
    };
    Ok(Choice { contents, ..choice })
}

async fn largest_file_system(
    device: &impl BlockDevice,
    mut candidates: Vec<Choice>,
) -> Result<Option<Choice>> {
    candidates.sort_by_key(|candidate| Reverse(candidate.size_bytes()));
    for candidate in candidates {
        if has_signature(&head(device, candidate.start()).await?) {
            return Ok(Some(candidate));
        }
    }
    Ok(None)
}
