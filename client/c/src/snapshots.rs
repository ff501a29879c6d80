//! Snapshots, clones and rollbacks.

use std::{
    ffi::{c_char, c_int, c_void},
    ops::Range,
};

use tidewater_client::{SnapshotState, blocking::wait};

use crate::{
    arguments::{Visitor, c_string, optional_text, required, text, texts, unix_milliseconds},
    cluster::{named, tw_cluster},
    error::guard,
};

/// The description of a snapshot.
#[repr(C)]
pub struct tw_snapshot_info {
    /// The id, which the snapshots of a group share.
    pub id: u64,
    /// The name.
    pub name: *const c_char,
    /// The volume's size when the snapshot was taken.
    pub size_bytes: u64,
    /// The time of creation, in milliseconds since 1970.
    pub created_ms: u64,
    /// The number of clones.
    pub clone_count: usize,
    /// Whether the snapshot is complete, so that it can be read.
    pub is_ready: bool,
    /// Whether a policy took the snapshot.
    pub is_scheduled: bool,
}

/// A range of a volume, in bytes.
#[repr(C)]
pub struct tw_range {
    /// The start.
    pub offset: u64,
    /// The length.
    pub length: u64,
}

/// Receives a snapshot.
pub type tw_snapshot_visitor =
    Option<unsafe extern "C" fn(snapshot: *const tw_snapshot_info, context: *mut c_void) -> c_int>;

/// Receives a range.
pub type tw_range_visitor =
    Option<unsafe extern "C" fn(range: *const tw_range, context: *mut c_void) -> c_int>;

/// Takes a crash-consistent snapshot of a volume, which may be open.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_snapshot(
    cluster: *const tw_cluster,
    name: *const c_char,
    snapshot: *const c_char,
) -> c_int {
    guard(|| unsafe { Ok(wait(named(cluster, name)?.snapshot(text(snapshot, "snapshot")?))?) })
}

/// Takes snapshots of several volumes at one point in time.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_snapshot_group(
    cluster: *const tw_cluster,
    names: *const *const c_char,
    count: usize,
    snapshot: *const c_char,
) -> c_int {
    guard(|| unsafe {
        let names = texts(names, count, "names")?;
        let snapshot = text(snapshot, "snapshot")?;
        wait(required(cluster, "cluster")?.0.snapshot_group(&names, snapshot))?;
        Ok(())
    })
}

/// Visits the snapshots of a volume, oldest first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_list_snapshots(
    cluster: *const tw_cluster,
    name: *const c_char,
    visit: tw_snapshot_visitor,
    context: *mut c_void,
) -> c_int {
    guard(|| unsafe {
        let visitor = Visitor::new(visit, context)?;
        for snapshot in wait(named(cluster, name)?.snapshots())? {
            let name = c_string(&snapshot.name);
            let info = tw_snapshot_info {
                id: snapshot.id,
                name: name.as_ptr(),
                size_bytes: snapshot.size_bytes,
                created_ms: unix_milliseconds(snapshot.created),
                clone_count: snapshot.clones.len(),
                is_ready: snapshot.state == SnapshotState::Ready,
                is_scheduled: snapshot.is_scheduled,
            };
            if !visitor.visit(&info) {
                break;
            }
        }
        Ok(())
    })
}

/// Deletes a snapshot that has no clones.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_delete_snapshot(
    cluster: *const tw_cluster,
    name: *const c_char,
    snapshot: *const c_char,
) -> c_int {
    guard(|| unsafe {
        Ok(wait(named(cluster, name)?.delete_snapshot(text(snapshot, "snapshot")?))?)
    })
}

/// Creates a writable volume from a snapshot, without copying data.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_clone(
    cluster: *const tw_cluster,
    name: *const c_char,
    snapshot: *const c_char,
    clone_name: *const c_char,
) -> c_int {
    guard(|| unsafe {
        let snapshot = text(snapshot, "snapshot")?;
        let clone = text(clone_name, "clone_name")?;
        wait(named(cluster, name)?.clone_to(snapshot, clone))?;
        Ok(())
    })
}

/// Clones the snapshots of a group, either all or none. The clone of names[i] is called clone_names[i].
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_clone_group(
    cluster: *const tw_cluster,
    names: *const *const c_char,
    count: usize,
    snapshot: *const c_char,
    clone_names: *const *const c_char,
) -> c_int {
    guard(|| unsafe {
        let clones = texts(clone_names, count, "clone_names")?;
        let pairs: Vec<_> = texts(names, count, "names")?.into_iter().zip(clones).collect();
        let first = pairs.first().map_or("", |&(name, _)| name);
        let first = required(cluster, "cluster")?.0.volume(first);
        wait(first.clone_group(text(snapshot, "snapshot")?, &pairs))?;
        Ok(())
    })
}

/// Copies the data that a clone inherits, so that it no longer depends on its snapshot.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_flatten(cluster: *const tw_cluster, name: *const c_char) -> c_int {
    guard(|| unsafe { Ok(wait(named(cluster, name)?.flatten())?) })
}

/// Returns a volume, which must not be open, to the contents of a snapshot.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_roll_back(
    cluster: *const tw_cluster,
    name: *const c_char,
    snapshot: *const c_char,
) -> c_int {
    guard(|| unsafe { Ok(wait(named(cluster, name)?.roll_back(text(snapshot, "snapshot")?))?) })
}

/// Like tw_roll_back, for all volumes of the snapshot's group.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_roll_back_group(
    cluster: *const tw_cluster,
    name: *const c_char,
    snapshot: *const c_char,
) -> c_int {
    guard(|| unsafe {
        Ok(wait(named(cluster, name)?.roll_back_group(text(snapshot, "snapshot")?))?)
    })
}

/// Visits the ranges that changed between two snapshots, in order. If `to` is NULL, it stands for the live volume.
/// The ranges consist of whole chunks of 1 MiB, except at the volume's end.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_changed_ranges(
    cluster: *const tw_cluster,
    name: *const c_char,
    from: *const c_char,
    to: *const c_char,
    visit: tw_range_visitor,
    context: *mut c_void,
) -> c_int {
    guard(|| unsafe {
        let visitor = Visitor::new(visit, context)?;
        let (from, to) = (text(from, "from")?, optional_text(to, "to")?);
        visit_ranges(&visitor, wait(named(cluster, name)?.changed_ranges(from, to.as_deref()))?);
        Ok(())
    })
}

pub(crate) fn visit_ranges(
    visitor: &Visitor<tw_range>,
    ranges: impl IntoIterator<Item = Range<u64>>,
) {
    for range in ranges {
        if !visitor.visit(&tw_range { offset: range.start, length: range.end - range.start }) {
            break;
        }
    }
}
