//! Checks each read of a load against the acknowledged writes. The load only chooses and sends the requests.

use std::{
    fmt::Display,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use super::pattern::{BLOCK_BYTES, fill};

/// One version of a block that only its owner writes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Block {
    seed: u64,
    number: u64,
    version: u32,
}

impl Block {
    /// A block that holds zeroes.
    pub(crate) fn unwritten(seed: u64, number: u64) -> Self {
        Self { seed, number, version: 0 }
    }

    pub(crate) fn next_version(self) -> Self {
        Self { version: self.version + 1, ..self }
    }

    pub(crate) fn offset(self) -> u64 {
        self.number * BLOCK_BYTES as u64
    }

    pub(crate) fn content(self) -> Vec<u8> {
        let mut data = vec![0; BLOCK_BYTES];
        fill(&mut data, self.seed, self.number, self.version);
        data
    }
}

/// Snapshot of a load's counters.
#[derive(Clone, Debug, Default)]
pub(crate) struct Tally {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) bytes_verified: u64,
    /// First I/O error or data mismatch.
    pub(crate) wrong: Option<String>,
}

/// The results and the stop flag that a load's workers share.
#[derive(Debug, Default)]
pub(crate) struct Verifier {
    is_stopping: AtomicBool,
    tally: Mutex<Tally>,
}

impl Verifier {
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.is_stopping.load(Ordering::Relaxed)
    }

    pub(crate) fn tally(&self) -> Tally {
        self.lock().clone()
    }

    /// Records a failure, unless there was an earlier one.
    pub(crate) fn fail(&self, wrong: String) {
        self.lock().wrong.get_or_insert(wrong);
    }

    /// Advances `block` if the write of its next version was acknowledged.
    pub(crate) fn check_write(
        &self,
        block: &mut Block,
        reply: Result<(), impl Display>,
    ) -> Result<(), String> {
        reply.map_err(|error| format!("write at offset {}: {error}", block.offset()))?;
        *block = block.next_version();
        self.lock().writes += 1;
        Ok(())
    }

    pub(crate) fn check_read(
        &self,
        offset: u64,
        expected: &[u8],
        reply: Result<impl AsRef<[u8]>, impl Display>,
    ) -> Result<(), String> {
        let found = reply.map_err(|error| format!("read at offset {offset}: {error}"))?;
        if found.as_ref() != expected {
            let equal = found.as_ref().iter().zip(expected).take_while(|(a, b)| a == b).count();
            let block = (offset + equal as u64) / BLOCK_BYTES as u64;
            return Err(format!("block {block} differs from what was acknowledged"));
        }
        let mut tally = self.lock();
        tally.reads += 1;
        tally.bytes_verified += expected.len() as u64;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_acknowledged_version_passes() {
        let verifier = Verifier::default();
        let old = Block::unwritten(1, 2);
        let mut block = old;
        assert!(verifier.check_write(&mut block, Ok::<_, &str>(())).is_ok());
        assert!(verifier.check_write(&mut block, Err("refused")).is_err());
        let read =
            |found: Block| verifier.check_read(0, &block.content(), Ok::<_, &str>(found.content()));
        assert!(read(old).is_err());
        assert!(read(old.next_version()).is_ok());
        let Tally { reads, writes, bytes_verified, .. } = verifier.tally();
        assert_eq!((reads, writes, bytes_verified), (1, 1, 4096));
    }
}
