//! Finds out whether a snapshot or a reflink shares blocks of a file, with Linux's `FS_IOC_FIEMAP`.
#![allow(unsafe_code, reason = "the kernel writes the extents to a buffer")]

use std::{fs::File, io};

use rustix::ioctl::{Opcode, Updater, ioctl, opcode};

const FIEMAP: Opcode = opcode::read_write::<Header>(b'f', 11);
const EXTENT_SHARED: u32 = 0x2000;
const EXTENTS_PER_CALL: usize = 32;

/// `struct fiemap`, without its extents.
#[repr(C)]
#[derive(Default)]
struct Header {
    start: u64,
    length: u64,
    _flags: u32,
    mapped_extents: u32,
    extent_count: u32,
    _reserved: u32,
}

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Default)]
struct Extent {
    logical: u64,
    _physical: u64,
    length: u64,
    _reserved: [u64; 2],
    flags: u32,
    _padding: [u32; 3],
}

#[repr(C)]
#[derive(Default)]
struct Request {
    header: Header,
    extents: [Extent; EXTENTS_PER_CALL],
}

pub(super) fn has_any(file: &File) -> io::Result<bool> {
    let mut start = 0;
    loop {
        let mut request = Request::default();
        request.header.start = start;
        request.header.length = u64::MAX - start;
        request.header.extent_count = EXTENTS_PER_CALL as u32;
        // SAFETY: `Request` has the kernel's layout, and room for the `extent_count` extents that the kernel may write.
        unsafe { ioctl(file, Updater::<FIEMAP, Request>::new(&mut request)) }?;
        let extents = &request.extents[..request.header.mapped_extents as usize];
        if extents.iter().any(|extent| extent.flags & EXTENT_SHARED != 0) {
            return Ok(true);
        }
        let Some(last) = extents.last() else { return Ok(false) };
        start = last.logical + last.length;
    }
}
