//! How long things have taken.

use std::time::Duration;

/// In microseconds, and as a label. One scale from a sync of a disk to the pull of an image; the rules of kubernetes-mixin ask for 1, 5
/// and 30 seconds by name.
pub(crate) const BOUNDS: [(u128, &str); 16] = [
    (1_000, "0.001"),
    (2_500, "0.0025"),
    (5_000, "0.005"),
    (10_000, "0.01"),
    (25_000, "0.025"),
    (50_000, "0.05"),
    (100_000, "0.1"),
    (250_000, "0.25"),
    (500_000, "0.5"),
    (1_000_000, "1"),
    (2_500_000, "2.5"),
    (5_000_000, "5"),
    (10_000_000, "10"),
    (30_000_000, "30"),
    (60_000_000, "60"),
    (300_000_000, "300"),
];

/// How many have taken how long.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Histogram {
    /// Between a bound and the one before it; the last has what is above all.
    pub(crate) buckets: [u64; BOUNDS.len() + 1],
    pub(crate) sum: Duration,
}

impl Histogram {
    /// So many have each taken so long.
    pub fn note(&mut self, time: Duration, count: u32) {
        let bucket = BOUNDS.partition_point(|(bound, _)| *bound < time.as_micros());
        self.buckets[bucket] = self.buckets[bucket].saturating_add(u64::from(count));
        self.sum = self.sum.saturating_add(time.saturating_mul(count));
    }

    /// How many were noted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}
