//! glibc malloc tuning and periodic heap trimming, which keep the resident memory of `node` close to its actual use.
//!
//! glibc has one arena per thread and shrinks each only from the top, so arenas stay at their peak size. That is
//! permanent for the main thread, which reads the store's log. A single arena would also fix this, but raises the cost
//! of a pod by a third.
//!
//! Unsafe code is needed because only a C function can release free pages in the middle of a heap.
#![allow(unsafe_code)]

use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// Environment variable that PID 1 sets to fix the mmap threshold. Otherwise glibc raises it to the size of the largest
/// response so far, and retains that much in every arena.
///
/// Do not raise `tcache_count`. Trimming cannot release cached blocks, so with 128 per size `node` slowly grows to
/// twice its size.
pub const SETTINGS: (&str, &str) = ("GLIBC_TUNABLES", "glibc.malloc.mmap_threshold=131072");

const PAUSE_MIN: Duration = Duration::from_secs(10);
/// Ratio of the pause to the last trim's duration. Trimming blocks allocations, for longer in a larger heap.
const PAUSE_PER_ROUND: u32 = 1000;
/// Caps the pause, in case a trim was slow only because the whole machine was stalled.
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// Starts a thread that periodically returns free heap pages to the kernel.
pub fn start_trimming() -> io::Result<()> {
    let rounds = || {
        let mut took = Duration::ZERO;
        loop {
            thread::sleep(took.saturating_mul(PAUSE_PER_ROUND).clamp(PAUSE_MIN, PAUSE_MAX));
            let begun = Instant::now();
            trim();
            took = begun.elapsed();
        }
    };
    thread::Builder::new().name("heap".to_owned()).spawn(rounds).map(drop)
}

fn trim() {
    // SAFETY: `malloc_trim` takes no pointers, touches only free memory, and holds each arena's lock while it works.
    unsafe { nix::libc::malloc_trim(0) };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn own_mebibytes() -> u64 {
        let status = std::fs::read_to_string("/proc/self/status").expect("a status");
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        line.and_then(|it| it.split_whitespace().next()?.parse::<u64>().ok()).expect("KiB") / 1024
    }

    #[test]
    fn trim_releases_free_pages_of_fragmented_heap() {
        let mut pieces: Vec<_> = (0..128 * 1024).map(|at| (at, vec![1_u8; 1024])).collect();
        pieces.retain(|(at, _)| at % 1024 == 0);
        let before = own_mebibytes();
        trim();
        assert!(own_mebibytes() + 64 < before, "{} MiB of {before} stay", own_mebibytes());
        assert!(pieces.iter().all(|(_, bytes)| *bytes == [1; 1024]));
    }
}
