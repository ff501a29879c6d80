//! A bounded queue of samples that stores the older part of a long history in half the space.

use std::collections::VecDeque;

use super::signal::FIT_WINDOW;

/// A history of up to this length is stored exactly.
pub(super) const EXACT_MAX: usize = 2048;
/// The exact part of a longer history: the fit window, and the lags of its oldest row.
const EXACT_RECENT: usize = FIT_WINDOW + 24;
/// The largest relative error of a rounded sample.
pub(super) const ROUNDING: f32 = 1.0 / 256.0;

/// The upper half of an `f32`: its sign, its exponent and 8 significant bits.
#[derive(Clone, Copy)]
pub(super) struct Half(u16);

impl Half {
    fn nearest(value: f32) -> Self {
        Self(((value.to_bits() + 0x8000) >> 16) as u16)
    }

    pub(super) fn away_from_zero(value: f32) -> Self {
        Self(value.to_bits().div_ceil(1 << 16) as u16)
    }

    pub(super) fn get(self) -> f32 {
        f32::from_bits(u32::from(self.0) << 16)
    }
}

/// Finite values, newest first.
pub(super) struct Samples {
    exact: VecDeque<f32>,
    rounded: VecDeque<Half>,
    exact_limit: usize,
    rounded_limit: usize,
}

impl Samples {
    pub(super) fn new(limit: usize) -> Self {
        let (exact_limit, rounded_limit) = Self::split(limit);
        let exact = VecDeque::with_capacity(exact_limit);
        Self { exact, rounded: VecDeque::new(), exact_limit, rounded_limit }
    }

    fn split(limit: usize) -> (usize, usize) {
        if limit <= EXACT_MAX { (limit, 0) } else { (EXACT_RECENT, limit - EXACT_RECENT) }
    }

    /// Returns the heap memory of a full queue of `limit` samples.
    pub(super) fn bytes(limit: usize) -> usize {
        let (exact, rounded) = Self::split(limit);
        exact * size_of::<f32>() + rounded * size_of::<Half>()
    }

    pub(super) fn push(&mut self, value: f32) {
        if self.exact.len() == self.exact_limit
            && let Some(oldest) = self.exact.pop_back()
            && self.rounded_limit > 0
        {
            self.rounded.truncate(self.rounded_limit - 1);
            self.rounded.reserve_exact(self.rounded_limit - self.rounded.len());
            self.rounded.push_front(Half::nearest(oldest));
        }
        self.exact.push_front(value);
    }

    pub(super) fn len(&self) -> usize {
        self.exact.len() + self.rounded.len()
    }

    pub(super) fn get(&self, age: usize) -> Option<f32> {
        match age.checked_sub(self.exact.len()) {
            None => Some(self.exact[age]),
            Some(index) => self.rounded.get(index).map(|half| half.get()),
        }
    }
}
