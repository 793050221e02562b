//! A named capacity limit, which counts how often it is reached.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::{MachineSize, QuotaLimits};

/// An entry of [`crate::sizing`].
#[derive(Debug)]
pub struct Limit {
    /// The name in messages, metrics and the documentation. It ends in `-bytes` unless the limit is a count.
    pub name: &'static str,
    pub description: &'static str,
    pub(crate) size: fn(MachineSize) -> usize,
    /// The fraction that one client may hold, as numerator and denominator.
    pub(crate) share: (usize, usize),
    pub(crate) times_reached: AtomicU64,
}

/// Work was refused because of this limit.
#[derive(Clone, Copy, Debug)]
pub struct LimitReached(&'static Limit);

impl Limit {
    /// The total on this machine.
    #[must_use]
    pub fn get(&self) -> usize {
        self.on(MachineSize::current())
    }

    #[must_use]
    pub fn on(&self, machine: MachineSize) -> usize {
        (self.size)(machine)
    }

    /// The total and one client's share on this machine.
    #[must_use]
    pub fn quota(&self) -> QuotaLimits {
        let all = self.get();
        let (numerator, denominator) = self.share;
        QuotaLimits { all, each: (all * numerator).div_ceil(denominator) }
    }

    /// Counts a refusal or an eviction.
    pub fn report(&'static self) -> LimitReached {
        self.report_times(1);
        LimitReached(self)
    }

    /// Adds to the count, for example what a child process has counted.
    pub fn report_times(&self, times: u64) {
        self.times_reached.fetch_add(times, Ordering::Relaxed);
    }

    #[must_use]
    pub fn times_reached(&self) -> u64 {
        self.times_reached.load(Ordering::Relaxed)
    }

    pub(crate) fn format(&self, amount: usize) -> String {
        if self.name.ends_with("-bytes") {
            format!("{} MiB", amount >> 20)
        } else {
            amount.to_string()
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let QuotaLimits { all, each } = self.quota();
        write!(out, "{} ({}", self.name, self.format(all))?;
        if each < all {
            write!(out, " in total, {} each", self.format(each))?;
        }
        out.write_str(")")
    }
}

impl fmt::Display for LimitReached {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "the machine's limit {} is reached", self.0)
    }
}

impl std::error::Error for LimitReached {}
