//! Former names of public items, kept for code that was written against a released version.

#[doc(hidden)]
#[deprecated(note = "renamed to `TenureOf`")]
pub type ReignOf = crate::history::TenureOf;

impl crate::disk::FaultyDisk {
    #[doc(hidden)]
    #[deprecated(note = "renamed to `corrupt`")]
    pub fn rot(
        &self,
        class: crate::disk::Class,
        count: usize,
        seed: u64,
    ) -> std::io::Result<usize> {
        self.corrupt(class, count, seed)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `corrupt_reads`")]
    pub fn rotten_reads(&self) -> u64 {
        self.corrupt_reads()
    }
}
