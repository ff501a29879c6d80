//! A list of the operations in flight, from which a cancelled operation removes itself.

use std::cell::RefCell;

/// Values that are listed while their [`Entry`] exists. It reuses slots, because every operation has an entry.
pub(super) struct List<T> {
    slots: RefCell<Vec<Option<T>>>,
    free: RefCell<Vec<usize>>,
}

pub(super) struct Entry<'a, T>(&'a List<T>, usize);

impl<T> Default for List<T> {
    fn default() -> Self {
        Self { slots: RefCell::default(), free: RefCell::default() }
    }
}

impl<T> List<T> {
    pub(super) fn len(&self) -> usize {
        self.slots.borrow().len() - self.free.borrow().len()
    }

    pub(super) fn to_vec(&self) -> Vec<T>
    where
        T: Copy,
    {
        self.slots.borrow().iter().flatten().copied().collect()
    }

    pub(super) fn insert(&self, value: T) -> Entry<'_, T> {
        let mut slots = self.slots.borrow_mut();
        let index = self.free.borrow_mut().pop().unwrap_or_else(|| {
            slots.push(None);
            slots.len() - 1
        });
        slots[index] = Some(value);
        Entry(self, index)
    }
}

impl<T> Drop for Entry<'_, T> {
    fn drop(&mut self) {
        self.0.slots.borrow_mut()[self.1] = None;
        self.0.free.borrow_mut().push(self.1);
    }
}
