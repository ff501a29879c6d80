//! The stored form of objects, indexes and manifests.

use std::{collections::BTreeMap, fmt};

use blake3::Hash;
use serde::{Deserialize, Serialize};
use tidewater_proto::{
    geometry::{SECTOR_BYTES, VOLUME_BYTES_MAX},
    rpc,
};

use crate::cipher::Cipher;

pub(crate) const VERSION: u32 = 1;
/// The format of an encrypted volume's manifest. Earlier releases refuse it, whereas they would ignore a new field.
const WITH_KEYS: u32 = 2;
/// Part of the format, and independent of the cluster's chunk size.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;
const INDEX_CHUNKS: usize = 1024;
pub(crate) const INDEX_SPAN: u64 = INDEX_CHUNKS as u64 * CHUNK_BYTES;
const ZSTD_LEVEL: i32 = 3;
const ID_HASH_DIGITS: usize = 16;

/// The snapshot that a backup was taken from.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Source {
    /// The cluster's id, which survives a restore of its metadata.
    pub cluster: String,
    /// The volume's name at the time.
    pub volume: String,
    /// Identifies the volume within its cluster.
    pub volume_id: u64,
    /// The volume's replication factor.
    pub replicas: u32,
    /// The volume's durability is `flush` instead of `sync`.
    pub flush_durability: bool,
    /// The volume's labels when the backup began.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// The snapshot's name.
    pub snapshot: String,
    /// An index in the cluster's log, and so higher for a later snapshot of any volume.
    pub snapshot_id: u64,
    /// Unix milliseconds.
    pub snapshot_ms: u64,
    /// The ids and names of the volumes that are backed up together, including this one. Empty for a single volume.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub group: BTreeMap<u64, String>,
    /// Set if the volume is a promoted standby.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// Set if the volume is encrypted. The backup then holds ciphertext, and a restored volume needs these slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<rpc::KeySlots>,
    /// The policy that created the backup. No other rules expire it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyMark>,
}

/// Identifies a protection policy within its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PolicyMark {
    /// Distinguishes the policy from a later one with the same name.
    pub id: u64,
    /// Also compared, because a cluster whose metadata was restored may reuse the id.
    pub name: String,
}

impl From<&rpc::ProtectionPolicy> for PolicyMark {
    fn from(policy: &rpc::ProtectionPolicy) -> Self {
        Self { id: policy.id, name: policy.name.clone() }
    }
}

/// The backup that a standby held when it was promoted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Origin {
    /// The cluster of the volume that the standby followed.
    pub cluster: String,
    /// That volume's id.
    pub volume_id: u64,
    /// The backup's id.
    pub backup: String,
    /// The time of the backup's snapshot, in Unix milliseconds.
    pub snapshot_ms: u64,
    /// Identifies the backup's contents, even after it has been pruned.
    pub fingerprint: String,
}

/// A manifest's reference to the index of one GiB.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct IndexRef {
    #[serde(with = "hex")]
    pub(crate) hash: Hash,
    /// Uncompressed size of the chunks that the index lists.
    pub(crate) data_bytes: u64,
}

/// A manifest's reference to its hints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HintsRef(#[serde(with = "hex")] pub(crate) Hash);

/// Describes an entire volume at one snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) format: u32,
    /// The snapshot.
    pub source: Source,
    /// How often the volume's snapshot ids had gone back before this backup.
    #[serde(default)]
    pub(crate) generation: u64,
    /// Counts the volume's backups, and orders those of the same snapshot.
    #[serde(default)]
    pub(crate) sequence: u64,
    /// Unix milliseconds.
    pub created_ms: u64,
    /// The volume's size.
    pub size_bytes: u64,
    /// When the backup was created, each of its objects had been read or written intact since this Unix time in
    /// milliseconds. [`Repository::integrity`](crate::Repository::integrity) also knows the later checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified_ms: Option<u64>,
    /// Bytes read from the snapshot.
    pub read_bytes: u64,
    /// Compressed size of the objects that this backup added.
    pub added_bytes: u64,
    /// By offset in GiB. A GiB without data has no index.
    pub(crate) indexes: BTreeMap<u64, IndexRef>,
    /// The object that holds the [hints](crate::hints).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) hints: Option<HintsRef>,
}

/// A complete backup.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backup {
    /// The creation time and a prefix of the manifest's hash.
    pub id: String,
    /// The backup's description.
    pub manifest: Manifest,
}

/// Identifies a volume, whatever its names have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct VolumeKey<'a> {
    pub(crate) cluster: &'a str,
    id: u64,
}

impl Source {
    pub(crate) fn manifest_format(&self) -> u32 {
        if self.keys.is_some() { WITH_KEYS } else { VERSION }
    }

    pub(crate) fn volume_key(&self) -> VolumeKey<'_> {
        VolumeKey { cluster: &self.cluster, id: self.volume_id }
    }
}

impl Backup {
    /// Whether the backup read all of the volume's data, although the repository had an earlier backup of it.
    pub fn has_read_everything_again(&self) -> bool {
        let manifest = &self.manifest;
        manifest.sequence > 1 && manifest.read_bytes >= manifest.data_bytes().max(1)
    }

    pub(crate) fn volume_key(&self) -> VolumeKey<'_> {
        self.manifest.source.volume_key()
    }

    /// Sorts a cluster's backups oldest first. The id starts with a date, but decides only between equal contents.
    pub(crate) fn order(&self) -> (&str, u64, u64, u64, &str) {
        let Manifest { source, generation, sequence, .. } = &self.manifest;
        (&source.cluster, *generation, source.snapshot_id, *sequence, &self.id)
    }
}

impl fmt::Display for Backup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Source { cluster, volume, volume_id, .. } = &self.manifest.source;
        write!(f, "{} of {volume} (volume {volume_id} in cluster {cluster})", self.id)
    }
}

mod hex {
    use blake3::Hash;
    use serde::{Deserialize, Deserializer, Serializer, de::Error};

    pub(crate) fn serialize<S: Serializer>(hash: &Hash, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&hash.to_hex())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Hash, D::Error> {
        Hash::from_hex(String::deserialize(from)?).map_err(D::Error::custom)
    }
}

impl Manifest {
    /// The uncompressed size of the chunks that are not all zeroes.
    pub fn data_bytes(&self) -> u64 {
        self.indexes.values().map(|index| index.data_bytes).sum()
    }

    /// Returns the backup's id and the stored manifest.
    pub(crate) fn encode(&self, cipher: &Cipher) -> (String, Vec<u8>) {
        let stored = serde_json::to_vec_pretty(self).expect("a manifest is serialisable");
        let time = id_time(self.created_ms);
        (format!("{time}-{}", &cipher.name(&stored).to_hex()[..ID_HASH_DIGITS]), stored)
    }

    pub(crate) fn decode(cipher: &Cipher, id: &str, stored: &[u8]) -> Result<Self, String> {
        if !id.ends_with(&cipher.name(stored).to_hex()[..ID_HASH_DIGITS]) {
            return Err("its content does not match the hash in its name".to_owned());
        }
        let manifest: Self = serde_json::from_slice(stored).map_err(|error| error.to_string())?;
        let Self { format, source, size_bytes, indexes, .. } = &manifest;
        let is_inside = |(&number, index): (&u64, &IndexRef)| {
            number < size_bytes.div_ceil(INDEX_SPAN) && index.data_bytes <= INDEX_SPAN
        };
        let is_valid = *format == source.manifest_format()
            && *size_bytes <= VOLUME_BYTES_MAX
            && size_bytes.is_multiple_of(SECTOR_BYTES)
            && indexes.iter().all(is_inside)
            && ![&source.cluster, &source.volume, &source.snapshot]
                .into_iter()
                .chain(source.policy.as_ref().map(|policy| &policy.name))
                .any(|s| s.contains(char::is_control));
        if is_valid { Ok(manifest) } else { Err("it has invalid fields".to_owned()) }
    }
}

/// The first part of the id of a backup created at `time_ms`.
pub(crate) fn id_time(time_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(time_ms.cast_signed());
    time.unwrap_or_default().strftime("%Y%m%dT%H%M%SZ").to_string()
}

pub(crate) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the repository's records are serialisable")
}

/// Whether `text` has the form of a backup id.
pub(crate) fn is_id(text: &str) -> bool {
    text.split_once('-').is_some_and(|(time, hash)| {
        (time.len(), hash.len()) == (16, ID_HASH_DIGITS)
            && time.chars().chain(hash.chars()).all(|c| c.is_ascii_alphanumeric())
    })
}

/// The chunks of one GiB that hold data, by their position in it.
pub(crate) type Index = BTreeMap<u64, Hash>;

pub(crate) fn encode_index(index: &Index) -> Vec<u8> {
    let hash = |position: u64| index.get(&position).map_or([0; 32], |hash| *hash.as_bytes());
    (0..INDEX_CHUNKS as u64).flat_map(hash).collect()
}

pub(crate) fn decode_index(data: &[u8]) -> Option<Index> {
    let entries = (0..).zip(data.as_chunks::<32>().0).filter(|(_, hash)| **hash != [0; 32]);
    let entries = entries.map(|(position, hash)| (position, Hash::from_bytes(*hash)));
    (data.len() == INDEX_CHUNKS * 32).then(|| entries.collect())
}

/// The offset and length of a chunk. The length is 0 beyond the end of the volume.
pub(crate) fn chunk_range(size_bytes: u64, index: u64, position: u64) -> (u64, u64) {
    let offset = index * INDEX_SPAN + position * CHUNK_BYTES;
    (offset, size_bytes.saturating_sub(offset).min(CHUNK_BYTES))
}

pub(crate) fn compress(data: &[u8]) -> std::io::Result<Vec<u8>> {
    zstd::bulk::compress(data, ZSTD_LEVEL)
}

/// Returns an object's content, or `None` unless it has `hash`.
pub(crate) fn decompress(cipher: &Cipher, stored: &[u8], hash: Hash) -> Option<Vec<u8>> {
    let data = zstd::bulk::decompress(stored, CHUNK_BYTES as usize).ok()?;
    (cipher.hash(&data) == hash).then_some(data)
}
