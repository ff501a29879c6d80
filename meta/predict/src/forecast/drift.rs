//! A Page-Hinkley test for a lasting rise in forecast error.

const WARM_UP: u32 = 48;
/// Errors up to this multiple of the usual error are no evidence of drift.
const TOLERANCE: f32 = 1.75;
/// The cap on one error's multiple, so that a short burst cannot raise the alarm.
const RATIO_MAX: f32 = 4.0;
const THRESHOLD: f32 = 20.0;

#[derive(Default)]
pub(super) struct Drift {
    samples: u32,
    usual: f32,
    evidence: f32,
    run: usize,
}

impl Drift {
    /// Takes a scaled error. On drift, returns the number of steps since the change began.
    pub(super) fn observe(&mut self, error: f32) -> Option<usize> {
        self.samples = self.samples.saturating_add(1);
        if self.samples > WARM_UP {
            let ratio = (error / self.usual.max(0.02)).min(RATIO_MAX);
            self.evidence = (self.evidence + ratio - TOLERANCE).max(0.0);
            self.run = if self.evidence > 0.0 { self.run + 1 } else { 0 };
        }
        self.usual += (error - self.usual) / self.samples.min(128) as f32;
        (self.evidence > THRESHOLD).then(|| std::mem::take(self).run)
    }
}
