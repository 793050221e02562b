//! Seed selection and parallel execution for multi-seed runs.

use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};

use clap::Args;
use podium_std_ext::MutexExt as _;
use rand::RngExt as _;

/// Range of random seeds: above all sequential seeds, and short enough to type.
const FRESH: std::ops::Range<u64> = 1_000_000_000..10_000_000_000;

/// The seeds of many runs.
#[derive(Args, Clone, Copy)]
pub(crate) struct Seeds {
    /// The number of sequential seeds.
    #[arg(long, default_value_t = 1_000)]
    seeds: u64,
    /// The first sequential seed.
    #[arg(long, default_value_t = 1)]
    first: u64,
    /// The number of additional seeds, from a random start that is printed.
    #[arg(long, default_value_t = 0)]
    fresh: u64,
    /// The number of parallel runs.
    #[arg(long, default_value_t = 2)]
    threads: usize,
}

impl Seeds {
    /// Draws and prints the random seeds.
    pub(crate) fn drawn(self) -> SelectedSeeds {
        let fresh = rand::rng().random_range(FRESH);
        if self.fresh > 0 {
            println!("fresh seeds: {fresh} to {}", fresh + self.fresh - 1);
        }
        SelectedSeeds { seeds: self, fresh }
    }
}

/// A fully determined set of seeds.
#[derive(Clone, Copy)]
pub(crate) struct SelectedSeeds {
    seeds: Seeds,
    fresh: u64,
}

impl SelectedSeeds {
    fn each(self) -> impl Iterator<Item = u64> {
        let Seeds { seeds, first, fresh, .. } = self.seeds;
        (first..first.saturating_add(seeds)).chain(self.fresh..self.fresh + fresh)
    }

    /// Runs `one` for each seed in parallel, and returns the results in any order.
    pub(crate) fn run<T: Send>(self, one: impl Fn(u64) -> T + Sync) -> Vec<T> {
        let next = Mutex::new(self.each());
        let outcomes = Mutex::new(Vec::new());
        let locked = || next.lock_unpoisoned().next();
        std::thread::scope(|scope| {
            for _ in 0..self.seeds.threads.max(1) {
                scope.spawn(|| {
                    while let Some(seed) = locked() {
                        let outcome = one(seed);
                        outcomes.lock_unpoisoned().push(outcome);
                    }
                });
            }
        });
        outcomes.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Prints the commands that repeat the failed runs as the last line, where a truncated log still has them.
pub(crate) fn conclude(failures: &[String]) -> ExitCode {
    if failures.is_empty() {
        return ExitCode::SUCCESS;
    }
    println!("to repeat the failed runs: {}", failures.join("; "));
    ExitCode::FAILURE
}
