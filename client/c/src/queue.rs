//! Asynchronous I/O.

use std::{
    cell::RefCell,
    ffi::{c_int, c_void},
    io,
    os::fd::{AsFd as _, AsRawFd as _},
    ptr,
    time::{Duration, Instant},
};

use libc::iovec;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tidewater_bindings::{Failure, Queue};
use tidewater_client::Io;

use crate::{
    arguments::{checked, output, required},
    error::{OwnedError, free, guard, guard_value, tw_error},
    request::{Request, vector},
    volume::tw_volume,
};

/// Up to 65,536 asynchronous operations, on any number of volumes.
pub struct tw_queue(Queue<usize, ()>);

/// The result of an asynchronous operation.
#[repr(C)]
pub struct tw_completion {
    /// The value that was submitted with the operation.
    pub user_data: *mut c_void,
    /// NULL if the operation succeeded. It is valid until this thread calls tw_queue_reap again.
    pub error: *const tw_error,
}

thread_local! {
    /// The errors to which the thread's latest completions point.
    static REAPED_ERRORS: RefCell<Vec<Option<OwnedError>>> = const { RefCell::new(Vec::new()) };
}

/// Creates a queue.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_queue_new(queue: *mut *mut tw_queue) -> c_int {
    guard(|| {
        let queue = unsafe { output(queue, "queue") }?;
        *queue = Box::into_raw(Box::new(tw_queue(Queue::new()?)));
        Ok(())
    })
}

/// Frees a queue, which may be NULL, and abandons its operations. Their buffers are never touched again. An abandoned
/// write may still take effect, and later writes that overlap it wait for it.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_queue_free(queue: *mut tw_queue) {
    unsafe { free(queue) }
}

/// Returns a descriptor that is readable whenever tw_queue_reap has work to do, although that call may then find no
/// completion. Do not read or close the descriptor. With EPOLLET, reap until fewer than `capacity` completions arrive.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_queue_fd(queue: *const tw_queue) -> c_int {
    guard_value(|| Ok(unsafe { required(queue, "queue") }?.0.as_fd().as_raw_fd()))
}

/// Stores up to `capacity` completions, and returns their number. Waits up to `timeout_ms` for the first one, or forever
/// if that is negative. A signal handler ends the wait with -EINTR.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_queue_reap(
    queue: *const tw_queue,
    completions: *mut tw_completion,
    capacity: usize,
    timeout_ms: c_int,
) -> c_int {
    guard_value(|| {
        let queue = &unsafe { required(queue, "queue") }?.0;
        let completions = checked(completions, capacity, "completions")?;
        if capacity == 0 {
            return Err(Failure::invalid("capacity is 0"));
        }
        let timeout = u64::try_from(timeout_ms).ok().map(Duration::from_millis);
        let finished = take_within(queue, capacity, timeout)?;
        let error = |result: &Result<(), Failure>| result.as_ref().err().map(OwnedError::new);
        let errors: Vec<_> = finished.iter().map(|(_, result)| error(result)).collect();
        for (index, ((user_data, _), error)) in finished.iter().zip(&errors).enumerate() {
            let completion = tw_completion {
                user_data: ptr::with_exposed_provenance_mut(*user_data),
                error: error.as_ref().map_or(ptr::null(), |owned| &raw const owned.error),
            };
            // SAFETY: at most `capacity` operations were taken.
            unsafe { completions.add(index).write(completion) };
        }
        // An exit handler runs after the thread's storage is destroyed, and the errors must then leak to stay valid.
        let mut errors = std::mem::ManuallyDrop::new(errors);
        let keep = |kept: &RefCell<_>| drop(kept.replace(std::mem::take(&mut *errors)));
        REAPED_ERRORS.try_with(keep).unwrap_or_default();
        Ok(c_int::try_from(finished.len()).expect("a queue is bounded"))
    })
}

type Finished = Vec<(usize, Result<(), Failure>)>;

fn take_within(
    queue: &Queue<usize, ()>,
    limit: usize,
    timeout: Option<Duration>,
) -> Result<Finished, Failure> {
    let deadline = timeout.map(|timeout| Instant::now() + timeout);
    loop {
        let finished = queue.take(limit);
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if !finished.is_empty() || remaining == Some(Duration::ZERO) {
            return Ok(finished);
        }
        let remaining = remaining.and_then(|time| Timespec::try_from(time).ok());
        if let Err(errno) = poll(&mut [PollFd::new(queue, PollFlags::IN)], remaining.as_ref()) {
            let message = format!("cannot wait for completions: {}", io::Error::from(errno));
            return Err(Failure::refused(errno.raw_os_error(), "system", message));
        }
    }
}

unsafe fn submit(
    queue: *const tw_queue,
    volume: *const tw_volume,
    request: Request,
    user_data: *mut c_void,
) -> Result<(), Failure> {
    let volume = unsafe { required(volume, "volume") }?.0.clone();
    let operation = async move { request.run(&volume).await };
    unsafe { required(queue, "queue") }?.0.submit(user_data.expose_provenance(), operation)?;
    Ok(())
}

/// Starts tw_read. The buffer must stay valid until the completion is reaped, or the queue is freed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_read(
    queue: *const tw_queue,
    volume: *const tw_volume,
    offset: u64,
    buffer: *mut c_void,
    length: usize,
    user_data: *mut c_void,
) -> c_int {
    unsafe { tw_submit_readv(queue, volume, offset, &vector(buffer, length), 1, user_data) }
}

/// Starts tw_readv. The buffers must stay valid as for tw_submit_read, but the array `iov` need not.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_readv(
    queue: *const tw_queue,
    volume: *const tw_volume,
    offset: u64,
    iov: *const iovec,
    count: usize,
    user_data: *mut c_void,
) -> c_int {
    guard(|| unsafe { submit(queue, volume, Request::read(offset, iov, count)?, user_data) })
}

/// Starts tw_write. The data is copied before this call returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_write(
    queue: *const tw_queue,
    volume: *const tw_volume,
    offset: u64,
    buffer: *const c_void,
    length: usize,
    user_data: *mut c_void,
) -> c_int {
    unsafe { tw_submit_writev(queue, volume, offset, &vector(buffer, length), 1, user_data) }
}

/// Starts tw_writev. The data is copied before this call returns.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_writev(
    queue: *const tw_queue,
    volume: *const tw_volume,
    offset: u64,
    iov: *const iovec,
    count: usize,
    user_data: *mut c_void,
) -> c_int {
    guard(|| unsafe { submit(queue, volume, Request::write(offset, iov, count)?, user_data) })
}

/// Starts tw_flush, which covers the writes whose completions have been reaped.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_flush(
    queue: *const tw_queue,
    volume: *const tw_volume,
    user_data: *mut c_void,
) -> c_int {
    guard(|| unsafe { submit(queue, volume, Request::Other(Io::Flush), user_data) })
}

/// Starts tw_write_zeroes.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_write_zeroes(
    queue: *const tw_queue,
    volume: *const tw_volume,
    offset: u64,
    length: u64,
    user_data: *mut c_void,
) -> c_int {
    guard(|| unsafe { submit(queue, volume, Request::zero(offset, length, false), user_data) })
}

/// Starts tw_discard.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_discard(
    queue: *const tw_queue,
    volume: *const tw_volume,
    offset: u64,
    length: u64,
    user_data: *mut c_void,
) -> c_int {
    guard(|| unsafe { submit(queue, volume, Request::zero(offset, length, true), user_data) })
}

/// Starts an operation that completes once tw_size reports more than `known_bytes`. It fails if the volume is closed
/// or fenced first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn tw_submit_wait_for_resize(
    queue: *const tw_queue,
    volume: *const tw_volume,
    known_bytes: u64,
    user_data: *mut c_void,
) -> c_int {
    guard(|| unsafe { submit(queue, volume, Request::Resized(known_bytes), user_data) })
}
