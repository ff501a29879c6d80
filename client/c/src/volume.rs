//! Open volumes, and their blocking I/O.

use std::ffi::{c_char, c_int, c_void};

use libc::iovec;
use tidewater_bindings::{Disk, Failure, OpenSettings, data_ranges};
use tidewater_client::{BlockDevice as _, BlockDeviceExt as _, Io, Mode, blocking::wait};

use crate::{
    arguments::{
        self, Visitor, array, check_known, checked, optional_duration, optional_text, output,
        required, secret,
    },
    cluster::{named, tw_cluster},
    error::{guard, guard_value},
    request::{Request, vector},
    snapshots::{tw_range_visitor, visit_ranges},
};

/// For tw_open_options.flags: opens the volume for reading only, beside any other holder.
pub const TW_OPEN_READ_ONLY: u32 = 1;
/// For tw_open_options.flags: opens the volume for writing, beside other holders that have this flag.
pub const TW_OPEN_SHARED: u32 = 2;
/// For tw_open_options.flags: fences conflicting holders instead of failing.
pub const TW_OPEN_TAKE_OVER: u32 = 4;
/// For tw_open_options.flags: the cluster ends the attachment after 12 s without a heartbeat.
pub const TW_OPEN_EXPIRING: u32 = 8;
/// The length of the block that tw_compare_and_write replaces.
pub const TW_BLOCK_BYTES: usize = 4096;

/// An open volume.
pub struct tw_volume(pub(crate) Disk);

/// The options of tw_open.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct tw_open_options {
    /// TW_OPEN_ flags. By default, the caller is the volume's only writer.
    pub flags: u32,
    /// Opens this snapshot of the volume, for reading only.
    pub snapshot: *const c_char,
    /// The path of an encrypted volume's key file.
    pub key_file: *const c_char,
    /// An encrypted volume's passphrase.
    pub passphrase: *const c_char,
    /// The program that owns the attachment.
    pub program: *const c_char,
    /// The instance of that program.
    pub instance: *const c_char,
    /// The most operations in flight, up to 4,096. Further operations wait. The default is 128.
    pub queue_depth: u32,
    /// How long an operation is retried before it fails. The default is 30 s.
    pub io_timeout_ms: u32,
    /// Must be zero.
    pub reserved: [u64; 8],
}

/// Opens a volume.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_open(
    cluster: *const tw_cluster,
    name: *const c_char,
    options: *const tw_open_options,
    volume: *mut *mut tw_volume,
) -> c_int {
    guard(|| unsafe {
        let volume = output(volume, "volume")?;
        let options = arguments::options(options);
        let known = TW_OPEN_READ_ONLY | TW_OPEN_SHARED | TW_OPEN_TAKE_OVER | TW_OPEN_EXPIRING;
        check_known(options.flags & !known, &options.reserved)?;
        let has = |flag: u32| options.flags & flag != 0;
        let mode = match (has(TW_OPEN_READ_ONLY), has(TW_OPEN_SHARED)) {
            (true, true) => {
                return Err(Failure::invalid("TW_OPEN_READ_ONLY excludes TW_OPEN_SHARED"));
            }
            (true, false) => Mode::ReadOnly,
            (false, true) => Mode::Shared,
            (false, false) => Mode::Exclusive,
        };
        let settings = OpenSettings {
            mode,
            snapshot: optional_text(options.snapshot, "snapshot")?,
            secret: secret(options.key_file, options.passphrase)?,
            program: optional_text(options.program, "program")?,
            instance: optional_text(options.instance, "instance")?,
            take_over: has(TW_OPEN_TAKE_OVER),
            expiring: has(TW_OPEN_EXPIRING),
            queue_depth: (options.queue_depth > 0).then_some(options.queue_depth as usize),
            io_timeout: optional_duration(options.io_timeout_ms),
        };
        let opened = wait(settings.open(named(cluster, name)?))?;
        *volume = Box::into_raw(Box::new(tw_volume(opened)));
        Ok(())
    })
}

/// Waits for the operations in flight, flushes and detaches the volume. The handle may be NULL, and is freed even if
/// the call fails. Its completions can still be reaped.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_close(volume: *mut tw_volume) -> c_int {
    guard(|| {
        if volume.is_null() {
            return Ok(());
        }
        let tw_volume(Disk(volume)) = *unsafe { Box::from_raw(volume) };
        Ok(wait(volume.close())?)
    })
}

/// Stores the volume's size, without contacting the cluster. It follows a resize shortly afterwards.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_size(volume: *const tw_volume, size_bytes: *mut u64) -> c_int {
    guard(|| unsafe {
        let size = required(volume, "volume")?.0.info().size_bytes;
        checked(size_bytes, 1, "size_bytes")?.write(size);
        Ok(())
    })
}

unsafe fn run(volume: *const tw_volume, request: Request) -> Result<(), Failure> {
    wait(request.run(&unsafe { required(volume, "volume") }?.0))
}

/// Fills the whole buffer. Neither the offset nor the length needs to be aligned.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_read(
    volume: *const tw_volume,
    offset: u64,
    buffer: *mut c_void,
    length: usize,
) -> c_int {
    unsafe { tw_readv(volume, offset, &vector(buffer, length), 1) }
}

/// Like tw_read, with several buffers.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_readv(
    volume: *const tw_volume,
    offset: u64,
    iov: *const iovec,
    count: usize,
) -> c_int {
    guard(|| unsafe { run(volume, Request::read(offset, iov, count)?) })
}

/// Writes the whole buffer. The offset and the length must be multiples of 512.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_write(
    volume: *const tw_volume,
    offset: u64,
    buffer: *const c_void,
    length: usize,
) -> c_int {
    unsafe { tw_writev(volume, offset, &vector(buffer, length), 1) }
}

/// Like tw_write, with several buffers. Only their total length must be a multiple of 512.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_writev(
    volume: *const tw_volume,
    offset: u64,
    iov: *const iovec,
    count: usize,
) -> c_int {
    guard(|| unsafe { run(volume, Request::write(offset, iov, count)?) })
}

/// Makes all completed writes durable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_flush(volume: *const tw_volume) -> c_int {
    guard(|| unsafe { run(volume, Request::Other(Io::Flush)) })
}

/// Fills a range with zeroes. The offset and the length must be multiples of 512.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_write_zeroes(
    volume: *const tw_volume,
    offset: u64,
    length: u64,
) -> c_int {
    guard(|| unsafe { run(volume, Request::zero(offset, length, false)) })
}

/// Like tw_write_zeroes, and releases the range's space where possible.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_discard(volume: *const tw_volume, offset: u64, length: u64) -> c_int {
    guard(|| unsafe { run(volume, Request::zero(offset, length, true)) })
}

/// Atomically replaces an aligned block of TW_BLOCK_BYTES with `data`, if it equals `expected`. Returns 1 if the block
/// was written, and 0 if it differed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_compare_and_write(
    volume: *const tw_volume,
    offset: u64,
    expected: *const c_void,
    data: *const c_void,
) -> c_int {
    guard_value(|| unsafe {
        let expected = array(expected.cast::<u8>(), TW_BLOCK_BYTES, "expected")?.to_vec();
        let data = array(data.cast::<u8>(), TW_BLOCK_BYTES, "data")?.to_vec();
        let volume = &required(volume, "volume")?.0;
        Ok(wait(volume.compare_and_write(offset, expected.into(), data.into()))?.into())
    })
}

/// Visits the parts of a range that hold data, in order. All other parts read as zeroes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_data_ranges(
    volume: *const tw_volume,
    offset: u64,
    length: u64,
    visit: tw_range_visitor,
    context: *mut c_void,
) -> c_int {
    guard(|| unsafe {
        let visitor = Visitor::new(visit, context)?;
        let volume = &required(volume, "volume")?.0;
        let runs = wait(volume.extents(offset..offset.saturating_add(length)))?;
        visit_ranges(&visitor, data_ranges(offset, &runs));
        Ok(())
    })
}
