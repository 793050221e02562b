//! Seeded random number generator (SplitMix64), independent of library versions.

use std::ops::Range;

pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn within(&mut self, range: Range<u64>) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        range.start + (mixed ^ (mixed >> 31)) % (range.end - range.start)
    }

    pub(crate) fn one_in(&mut self, many: u64) -> bool {
        self.within(0..many) == 0
    }

    pub(crate) fn pick<T: Copy>(&mut self, among: &[T]) -> Option<T> {
        among.get(self.within(0..among.len().max(1) as u64) as usize).copied()
    }
}
