//! How `node` keeps no more memory than it uses: what PID 1 tells its allocator, and what it does itself.
//!
//! glibc has a heap for each thread, and shrinks one only at its end. So each would stay as large as it ever was: that of the first
//! thread, which has read the store's log, for good. One heap for all threads would mend that too, but makes a pod a third dearer.
//!
//! Why unsafe: only a function of C gives back what is free in the middle of a heap.
#![allow(unsafe_code)]

use std::io;
use std::thread;
use std::time::{Duration, Instant};

/// A variable of the environment. Left to itself, glibc takes the largest answer so far for the size of those to come, and keeps that
/// room in each thread's heap.
pub const SETTINGS: (&str, &str) = ("GLIBC_TUNABLES", "glibc.malloc.mmap_threshold=131072");

const PAUSE_MIN: Duration = Duration::from_secs(10);
/// A round holds up whoever allocates, and longer in a larger heap: the pause is so many times as long as it took.
const PAUSE_PER_ROUND: u32 = 1000;
/// A round in which the whole machine stood still says nothing of the next.
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// From now on, free pages of this process go back to the kernel.
///
/// # Errors
/// No thread can be started.
pub fn keep_small() -> io::Result<()> {
    let rounds = || {
        let mut took = Duration::ZERO;
        loop {
            thread::sleep(took.saturating_mul(PAUSE_PER_ROUND).clamp(PAUSE_MIN, PAUSE_MAX));
            let begun = Instant::now();
            give_back();
            took = begun.elapsed();
        }
    };
    thread::Builder::new().name("heap".to_owned()).spawn(rounds).map(drop)
}

fn give_back() {
    // SAFETY: it takes no pointer, touches only what is free, and holds each heap's lock meanwhile.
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
    fn what_is_free_between_what_is_used_goes_back() {
        let mut pieces: Vec<_> = (0..128 * 1024).map(|at| (at, vec![1_u8; 1024])).collect();
        pieces.retain(|(at, _)| at % 1024 == 0);
        let before = own_mebibytes();
        give_back();
        assert!(own_mebibytes() + 64 < before, "{} MiB of {before} stay", own_mebibytes());
        assert!(pieces.iter().all(|(_, bytes)| *bytes == [1; 1024]));
    }
}
