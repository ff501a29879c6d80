//! Creates, lists and changes volumes.

use std::{
    ffi::{CString, c_char, c_int, c_void},
    ptr,
};

use tidewater_bindings::{CreateSettings, Failure, label_changes, label_filter};
use tidewater_client::{Durability, Limits, VolumeInfo, blocking::wait};

use crate::{
    arguments::{
        self, Visitor, array, c_string, check_known, optional_duration, optional_text, required,
        secret, text, unix_milliseconds,
    },
    cluster::{named, tw_cluster},
    error::guard,
};

/// For tw_create_options.flags: a write is acknowledged before it is durable, and tw_flush makes it durable.
pub const TW_CREATE_DURABILITY_FLUSH: u32 = 1;

/// A label of a volume.
#[repr(C)]
pub struct tw_label {
    /// The key.
    pub key: *const c_char,
    /// The value. Only tw_list and tw_set_labels accept NULL.
    pub value: *const c_char,
}

/// The options of tw_create.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct tw_create_options {
    /// TW_CREATE_ flags.
    pub flags: u32,
    /// The number of replicas. The default is the cluster's.
    pub replicas: u8,
    /// Encrypts the volume with the key file at this path.
    pub key_file: *const c_char,
    /// Encrypts the volume with this passphrase.
    pub passphrase: *const c_char,
    /// The volume's labels.
    pub labels: *const tw_label,
    /// The number of labels.
    pub label_count: usize,
    /// Must be zero.
    pub reserved: [u64; 8],
}

/// The limits of a volume. Zero stands for no limit, or for the default.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct tw_limits {
    /// Operations per second.
    pub iops: u64,
    /// Bytes per second.
    pub bytes_per_second: u64,
    /// How much unused allowance the volume can save, as a time at the full rate.
    pub burst_ms: u32,
    /// The volume's share of a saturated server.
    pub weight: u32,
}

/// The description of a volume.
#[repr(C)]
pub struct tw_volume_info {
    /// The id, which a rename does not change.
    pub id: u64,
    /// The name.
    pub name: *const c_char,
    /// The size.
    pub size_bytes: u64,
    /// The time of creation, in milliseconds since 1970.
    pub created_ms: u64,
    /// The volume from which this one was cloned, or NULL.
    pub parent_volume: *const c_char,
    /// The snapshot from which this volume was cloned, or NULL.
    pub parent_snapshot: *const c_char,
    /// The labels, sorted by key.
    pub labels: *const tw_label,
    /// The number of labels.
    pub label_count: usize,
    /// The number of attachments.
    pub attachment_count: usize,
    /// The limits.
    pub limits: tw_limits,
    /// The number of replicas.
    pub replicas: u8,
    /// Whether opening the volume needs a key file or a passphrase.
    pub is_encrypted: bool,
    /// Whether the volume was created with TW_CREATE_DURABILITY_FLUSH.
    pub needs_flush: bool,
}

/// Receives a volume.
pub type tw_volume_visitor =
    Option<unsafe extern "C" fn(volume: *const tw_volume_info, context: *mut c_void) -> c_int>;

/// Creates a volume, whose size must be a multiple of 4,096. It reads as zeroes, and uses no space yet.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_create(
    cluster: *const tw_cluster,
    name: *const c_char,
    size_bytes: u64,
    options: *const tw_create_options,
) -> c_int {
    guard(|| unsafe {
        let options = arguments::options(options);
        check_known(options.flags & !TW_CREATE_DURABILITY_FLUSH, &options.reserved)?;
        let needs_flush = options.flags & TW_CREATE_DURABILITY_FLUSH != 0;
        let mut settings = CreateSettings {
            replicas: options.replicas,
            durability: if needs_flush { Durability::Flush } else { Durability::Sync },
            secret: secret(options.key_file, options.passphrase)?,
            ..CreateSettings::default()
        };
        for (key, value) in label_pairs(options.labels, options.label_count)? {
            let value = value.ok_or_else(|| Failure::invalid("a label's value is NULL"))?;
            if settings.labels.insert(key, value).is_some() {
                return Err(Failure::invalid("two labels have the same key"));
            }
        }
        wait(settings.create(&named(cluster, name)?, size_bytes))
    })
}

/// Visits the volumes that have all the given labels, sorted by name. A NULL value matches any value.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_list(
    cluster: *const tw_cluster,
    labels: *const tw_label,
    label_count: usize,
    visit: tw_volume_visitor,
    context: *mut c_void,
) -> c_int {
    guard(|| unsafe {
        let visitor = Visitor::new(visit, context)?;
        let filter = label_filter(label_pairs(labels, label_count)?);
        for volume in wait(required(cluster, "cluster")?.0.volumes_matching(&filter))? {
            if !visit_volume(&visitor, &volume) {
                break;
            }
        }
        Ok(())
    })
}

/// Visits one volume.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_inspect(
    cluster: *const tw_cluster,
    name: *const c_char,
    visit: tw_volume_visitor,
    context: *mut c_void,
) -> c_int {
    guard(|| unsafe {
        let visitor = Visitor::new(visit, context)?;
        visit_volume(&visitor, &wait(named(cluster, name)?.info())?);
        Ok(())
    })
}

/// Grows a volume, which may be open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_resize(
    cluster: *const tw_cluster,
    name: *const c_char,
    size_bytes: u64,
) -> c_int {
    guard(|| unsafe { Ok(wait(named(cluster, name)?.resize(size_bytes))?) })
}

/// Renames a volume.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_rename(
    cluster: *const tw_cluster,
    name: *const c_char,
    new_name: *const c_char,
) -> c_int {
    guard(|| unsafe {
        wait(named(cluster, name)?.rename(text(new_name, "new_name")?))?;
        Ok(())
    })
}

/// Moves a volume to the trash, from which it can be restored for 24 hours.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_delete(cluster: *const tw_cluster, name: *const c_char) -> c_int {
    guard(|| unsafe { Ok(wait(named(cluster, name)?.delete())?) })
}

/// Sets the given labels atomically, and keeps the others. A NULL value removes a label.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_set_labels(
    cluster: *const tw_cluster,
    name: *const c_char,
    labels: *const tw_label,
    label_count: usize,
) -> c_int {
    guard(|| unsafe {
        let changes = label_changes(label_pairs(labels, label_count)?);
        Ok(wait(named(cluster, name)?.set_labels(changes))?)
    })
}

/// Replaces all limits of a volume.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_set_limits(
    cluster: *const tw_cluster,
    name: *const c_char,
    limits: *const tw_limits,
) -> c_int {
    guard(|| unsafe {
        let given = required(limits, "limits")?;
        let mut limits = Limits::default();
        limits.iops = (given.iops > 0).then_some(given.iops);
        limits.bytes_per_second = (given.bytes_per_second > 0).then_some(given.bytes_per_second);
        limits.burst = optional_duration(given.burst_ms);
        limits.weight = (given.weight > 0).then_some(given.weight);
        Ok(wait(named(cluster, name)?.set_limits(limits.into()))?)
    })
}

unsafe fn label_pairs(
    labels: *const tw_label,
    count: usize,
) -> Result<Vec<(String, Option<String>)>, Failure> {
    let pair = |label: &tw_label| unsafe {
        Ok((
            text(label.key, "a label's key")?.to_owned(),
            optional_text(label.value, "a label's value")?,
        ))
    };
    unsafe { array(labels, count, "labels") }?.iter().map(pair).collect()
}

fn visit_volume(visitor: &Visitor<tw_volume_info>, volume: &VolumeInfo) -> bool {
    // The heap memory of a string stays in place when this vector grows.
    let mut strings: Vec<CString> = Vec::new();
    let mut keep = |text: &str| {
        strings.push(c_string(text));
        strings[strings.len() - 1].as_ptr()
    };
    let label = |(key, value): (&String, &String)| tw_label { key: keep(key), value: keep(value) };
    let labels: Vec<_> = volume.labels.iter().map(label).collect();
    let parent = volume.parent.as_ref();
    visitor.visit(&tw_volume_info {
        id: volume.id,
        name: keep(&volume.name),
        size_bytes: volume.size_bytes,
        created_ms: unix_milliseconds(volume.created),
        parent_volume: parent.map_or(ptr::null(), |parent| keep(&parent.volume)),
        parent_snapshot: parent.map_or(ptr::null(), |parent| keep(&parent.snapshot)),
        labels: labels.as_ptr(),
        label_count: labels.len(),
        attachment_count: volume.attachments.len(),
        limits: tw_limits {
            iops: volume.limits.iops.unwrap_or_default(),
            bytes_per_second: volume.limits.bytes_per_second.unwrap_or_default(),
            burst_ms: volume.limits.burst.unwrap_or_default().as_millis() as u32,
            weight: volume.limits.weight.unwrap_or_default(),
        },
        replicas: volume.replicas,
        is_encrypted: volume.is_encrypted,
        needs_flush: volume.durability == Durability::Flush,
    })
}
