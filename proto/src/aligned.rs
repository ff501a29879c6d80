//! Pooled buffers that are aligned for direct I/O and convert to [`Bytes`] without copying.
#![allow(unsafe_code, reason = "allocates aligned memory")]

use std::{
    alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error},
    fmt,
    ops::{Deref, DerefMut},
    ptr::NonNull,
    sync::Mutex,
};

use bytes::Bytes;

/// Alignment of memory, offsets and lengths in direct I/O that every device accepts, bytes.
pub const ALIGN_BYTES: usize = 4096;
/// Number of pooled size classes: 1, 2, 4, ... pages.
const CLASSES: usize = 9;
/// Capacity of the pool in bytes. Pooling avoids page faults, which dominate the cost of a new buffer. Any class
/// may use all of it, because a destage round frees up to this much at once, in the size that clients write.
const KEPT_BYTES: usize = 128 << 20;
/// Bytes that a class keeps even while other classes need memory.
const CLASS_KEPT_BYTES: usize = 8 << 20;

/// A buffer whose address is a multiple of [`ALIGN_BYTES`].
pub struct AlignedBuf {
    memory: Memory,
    len: usize,
}

/// An aligned, fully initialised allocation of `capacity` bytes.
struct Memory {
    start: NonNull<u8>,
    capacity: usize,
}

// SAFETY: owned memory without interior mutability.
unsafe impl Send for Memory {}
// SAFETY: as above; shared access only reads.
unsafe impl Sync for Memory {}

/// Free allocations by size class.
struct Pool {
    free: [Vec<Memory>; CLASSES],
    /// The shortest that each list has been since the last [`trim`]. That many of its first entries went unused.
    unused: [usize; CLASSES],
    bytes: usize,
}

static POOL: Mutex<Pool> = Mutex::new(Pool::new());

/// Frees the pooled buffers that have not been used since the previous call.
pub fn trim() {
    let unused = POOL.lock().ok().map(|mut pool| pool.take_unused());
    // Freeing can take milliseconds, so the lock is released first.
    drop(unused);
}

impl Pool {
    const fn new() -> Self {
        Self { free: [const { Vec::new() }; CLASSES], unused: [0; CLASSES], bytes: 0 }
    }

    /// Takes an allocation of a class. If there is none, the largest class releases as much memory as the caller
    /// will allocate, so that a change of request size does not raise the process's peak memory.
    fn take(&mut self, class: usize) -> Option<Memory> {
        if let Some(memory) = self.pop(class) {
            return Some(memory);
        }
        let held = |class: usize| self.free[class].len() * (ALIGN_BYTES << class);
        let largest = (0..CLASSES).max_by_key(|&class| held(class))?;
        if held(largest) > CLASS_KEPT_BYTES {
            for _ in 0..1_usize << class.saturating_sub(largest) {
                self.pop(largest);
            }
        }
        None
    }

    fn pop(&mut self, class: usize) -> Option<Memory> {
        let memory = self.free[class].pop()?;
        self.unused[class] = self.unused[class].min(self.free[class].len());
        self.bytes -= memory.capacity;
        Some(memory)
    }

    fn take_unused(&mut self) -> Vec<Memory> {
        let mut taken = Vec::new();
        for (free, unused) in self.free.iter_mut().zip(&mut self.unused) {
            taken.extend(free.drain(..*unused));
            *unused = free.len();
        }
        self.bytes -= taken.iter().map(|memory| memory.capacity).sum::<usize>();
        taken
    }

    /// Moves the allocation into the pool, unless it is too large or the pool is full.
    fn keep(&mut self, memory: &mut Memory) {
        let class = class(memory.capacity / ALIGN_BYTES);
        if class < CLASSES && self.bytes + memory.capacity <= KEPT_BYTES {
            self.bytes += memory.capacity;
            let nothing = Memory { start: NonNull::dangling(), capacity: 0 };
            self.free[class].push(std::mem::replace(memory, nothing));
        }
    }
}

impl AlignedBuf {
    /// Returns a buffer of `len` zero bytes.
    #[must_use]
    pub fn zeroed(len: usize) -> Self {
        let (memory, used) = Memory::take(len);
        let mut buf = Self { memory, len };
        if used {
            buf.fill(0);
        }
        buf
    }

    /// Returns a buffer of `len` bytes that may contain old data. Overwrite each byte before using it.
    #[must_use]
    pub fn stale(len: usize) -> Self {
        Self { memory: Memory::take(len).0, len }
    }

    /// Converts the buffer to [`Bytes`] without copying.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl Memory {
    /// Returns an allocation of at least `len` bytes, and whether it was reused from the pool.
    fn take(len: usize) -> (Self, bool) {
        let pages = len.div_ceil(ALIGN_BYTES).max(1);
        let class = class(pages);
        let capacity = if class < CLASSES { ALIGN_BYTES << class } else { pages * ALIGN_BYTES };
        if class < CLASSES
            && let Some(memory) = POOL.lock().ok().and_then(|mut pool| pool.take(class))
        {
            return (memory, true);
        }
        (Self::allocate(capacity), false)
    }

    fn allocate(capacity: usize) -> Self {
        let layout = Self::layout(capacity);
        // SAFETY: the layout's size is never zero.
        let Some(start) = NonNull::new(unsafe { alloc_zeroed(layout) }) else {
            handle_alloc_error(layout)
        };
        Self { start, capacity }
    }

    fn layout(capacity: usize) -> Layout {
        Layout::from_size_align(capacity, ALIGN_BYTES).expect("a buffer fits the address space")
    }
}

/// Returns the smallest size class that holds `pages` pages.
fn class(pages: usize) -> usize {
    pages.next_power_of_two().trailing_zeros() as usize
}

impl Drop for Memory {
    fn drop(&mut self) {
        if self.capacity > 0 {
            // SAFETY: allocated in `take` with the same layout.
            unsafe { dealloc(self.start.as_ptr(), Self::layout(self.capacity)) }
        }
    }
}

impl Drop for AlignedBuf {
    fn drop(&mut self) {
        if let Ok(mut pool) = POOL.lock() {
            pool.keep(&mut self.memory);
        }
    }
}

impl Deref for AlignedBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        // SAFETY: `start` is valid for `capacity >= len` initialised bytes while `self` lives.
        unsafe { std::slice::from_raw_parts(self.memory.start.as_ptr(), self.len) }
    }
}

impl DerefMut for AlignedBuf {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.memory.start.as_ptr(), self.len) }
    }
}

impl AsRef<[u8]> for AlignedBuf {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Clone for AlignedBuf {
    fn clone(&self) -> Self {
        let mut copy = Self::stale(self.len);
        copy.copy_from_slice(self);
        copy
    }
}

impl fmt::Debug for AlignedBuf {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AlignedBuf({} bytes)", self.len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_aligned_and_converts_to_bytes_without_copying() {
        for len in [0, 1, 4096, 5000, 1 << 20, (1 << 20) + 1] {
            let mut buf = AlignedBuf::zeroed(len);
            assert_eq!(buf.len(), len);
            assert_eq!(buf.as_ptr() as usize % ALIGN_BYTES, 0);
            buf.fill(7);
            let at = buf.as_ptr();
            let bytes = buf.freeze();
            assert_eq!(bytes.as_ptr(), at);
            assert!(bytes.iter().all(|&b| b == 7));
        }
    }

    #[test]
    fn a_zeroed_buffer_is_zeroes_whatever_its_memory_held_before() {
        for _ in 0..4 {
            let mut buf = AlignedBuf::zeroed(3 * ALIGN_BYTES);
            assert!(buf.iter().all(|&b| b == 0));
            buf.fill(9);
        }
        assert!(AlignedBuf::stale(3 * ALIGN_BYTES).iter().all(|&b| b == 9 || b == 0));
    }

    #[test]
    fn trimming_keeps_only_the_buffers_used_since_the_last_trim() {
        let mut pool = Pool::new();
        for _ in 0..10 {
            pool.keep(&mut Memory::allocate(ALIGN_BYTES));
        }
        assert!(pool.take_unused().is_empty());
        for mut memory in [(); 3].map(|()| pool.take(0).expect("pooled")) {
            pool.keep(&mut memory);
        }
        assert_eq!((pool.take_unused().len(), pool.bytes), (7, 3 * ALIGN_BYTES));
        assert_eq!((pool.take_unused().len(), pool.bytes), (3, 0));
    }

    #[test]
    fn buffer_pool_memory_is_bounded() {
        let mut pool = Pool::new();
        for _ in 0..(KEPT_BYTES >> 20) + 2 {
            pool.keep(&mut Memory::allocate(1 << 20));
        }
        pool.keep(&mut Memory::allocate(ALIGN_BYTES));
        assert_eq!(std::iter::from_fn(|| pool.take(CLASSES - 1)).count(), KEPT_BYTES >> 20);
        assert!(pool.take(0).is_none() && pool.bytes == 0);
    }

    #[test]
    fn an_unused_class_yields_its_memory_to_the_class_in_demand() {
        let mut pool = Pool::new();
        for _ in 0..24 {
            pool.keep(&mut Memory::allocate(512 << 10));
        }
        assert!(pool.take(CLASSES - 1).is_none());
        assert_eq!(pool.bytes, 11 << 20);
        assert!((0..100).all(|_| pool.take(0).is_none()));
        assert_eq!(pool.bytes, CLASS_KEPT_BYTES);
    }
}
