//! Suspends a volume's guesses while they save too little waiting.
//!
//! A guess can come true and still gain nothing: its move delays other reads, and its victim may be read next. The ledger
//! therefore counts what the followed guesses have actually saved and cost. Its unit is the wait of one miss.

/// The balance with which guessing starts and resumes.
const STAKE: f32 = 32.0;
/// Bounds the losses that earlier gains can cover.
const BALANCE_MAX: f32 = 256.0;
/// Guesses must save this share of the volume's misses, so each guess pays for the misses since the last one.
const FEE_PER_MISS: f32 = 0.03;
/// The least saving that is worth a move.
const FEE_MIN: f32 = 0.2;
/// A long period without guesses must not use up the stake.
const FEE_MAX: f32 = 2.0;
/// The length of a first suspension, in misses. It doubles at each failure, until guesses reach [`BALANCE_MAX`].
const SUSPENSION_MISSES: u32 = 2_048;
const DOUBLINGS_MAX: u32 = 5;

#[derive(Debug)]
pub(super) struct Ledger {
    balance: f32,
    /// The fee of the next guess, before its bounds.
    fee: f32,
    /// Misses until guessing resumes.
    suspended_for: u32,
    doublings: u32,
}

impl Default for Ledger {
    fn default() -> Self {
        Self { balance: STAKE, fee: 0.0, suspended_for: 0, doublings: 0 }
    }
}

impl Ledger {
    pub(super) fn allows_guesses(&self) -> bool {
        self.suspended_for == 0
    }

    pub(super) fn missed(&mut self) {
        self.fee += FEE_PER_MISS;
        self.suspended_for = self.suspended_for.saturating_sub(1);
    }

    pub(super) fn guessed(&mut self) {
        let fee = std::mem::take(&mut self.fee);
        self.add(-fee.clamp(FEE_MIN, FEE_MAX));
    }

    /// Records waiting that guesses have saved, or caused if it is negative.
    pub(super) fn add(&mut self, misses: f32) {
        if !self.allows_guesses() {
            return;
        }
        self.balance += misses;
        if self.balance >= BALANCE_MAX {
            self.balance = BALANCE_MAX;
            self.doublings = 0;
        } else if self.balance < 0.0 {
            self.balance = STAKE;
            self.suspended_for = SUSPENSION_MISSES << self.doublings;
            self.doublings = DOUBLINGS_MAX.min(self.doublings + 1);
        }
    }
}
