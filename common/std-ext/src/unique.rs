//! Random numbers for identifiers that must never repeat.
//!
//! A VM that returns to a snapshot with its memory also restores the kernel's random number generator. Unless the
//! hypervisor changes the VM generation ID, it repeats its numbers until the next reseed, for up to a minute. The store
//! would take a write with a repeated transaction ID for a retry, and acknowledge it without applying it.

use std::time::{Duration, SystemTime};

/// An odd number, so that multiplication by it maps different times to different values. It is 2^128 divided by the
/// golden ratio, which spreads similar times over all bits.
const MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// Returns 128 unpredictable bits. A restored VM repeats them only if it draws them in the same nanosecond.
///
/// # Panics
/// If the kernel has no random numbers, which does not happen after boot.
#[must_use]
pub fn draw_unique() -> u128 {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).expect("the kernel gives random numbers at any time after boot");
    make_unique(u128::from_le_bytes(bytes))
}

fn make_unique(random: u128) -> u128 {
    let time = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_else(|earlier| earlier.duration());
    mix_time(random, time)
}

fn mix_time(random: u128, time: Duration) -> u128 {
    random ^ time.as_nanos().wrapping_mul(MULTIPLIER)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    /// The test of a restored VM in QEMU needs the kernel to repeat a number by chance. Here it always does.
    #[test]
    fn repeated_random_number_gives_another_identifier_once_the_clock_has_advanced() {
        let first = make_unique(7);
        let drawn_by = SystemTime::now();
        while SystemTime::now() == drawn_by {
            std::hint::spin_loop();
        }
        assert_ne!(make_unique(7), first);
    }

    /// Some callers keep only the low bits.
    #[test]
    fn repeated_random_number_differs_in_its_low_bits_at_another_nanosecond() {
        let start = Duration::from_secs(1_800_000_000);
        let draw = |nanoseconds| mix_time(7, start + Duration::from_nanos(nanoseconds)) as u32;
        assert_eq!((0..10_000).map(draw).collect::<BTreeSet<u32>>().len(), 10_000);
    }

    #[test]
    fn different_random_numbers_differ_at_the_same_time() {
        assert_ne!(mix_time(1, Duration::from_secs(5)), mix_time(2, Duration::from_secs(5)));
    }
}
