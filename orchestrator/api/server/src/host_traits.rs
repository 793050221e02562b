//! Traits through which the API server gets the time, random numbers, node heartbeats and Raft leader status from the
//! program that runs it. The cluster simulator substitutes a deterministic clock and random numbers.

use std::time::{Instant, SystemTime};

use futures::future::BoxFuture;
use jiff::Timestamp;
use podium_types::Now;

/// A source of wall-clock and monotonic time.
pub trait Clock: Send + Sync {
    fn now(&self) -> Now;
}

/// A source of unpredictable, unique numbers for UIDs, name suffixes and transaction IDs.
pub trait IdSource: Send + Sync {
    /// Returns 128 random bits.
    fn random(&self) -> u128;
}

/// Node heartbeat times. They are not replicated, so each server has its own.
pub trait HeartbeatSource: Send + Sync {
    /// Returns the node's last heartbeat since this server started.
    fn last(&self, node: &str) -> Option<Timestamp>;
}

/// Reports when the cluster has no Raft leader. Peer heartbeats reveal this long before a request would time out.
pub trait LeaderMonitor: Send + Sync {
    /// Returns the current period without a leader, if there is one.
    fn leaderless(&self) -> Option<Leaderless>;

    /// Completes when a request should stop waiting because there is no leader.
    fn leader_lost(&self) -> BoxFuture<'_, Leaderless>;

    fn list_conflicts(&self) -> Vec<podium_types::problem::PeerConflict> {
        Vec::new()
    }
}

/// A period in which the cluster has no Raft leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leaderless {
    /// Approximate start time.
    pub since: Timestamp,
    /// Human-readable description of the missing voters.
    pub why: String,
}

/// The machine's clocks.
#[derive(Debug)]
pub struct SystemClock {
    origin: Instant,
}

impl Default for SystemClock {
    fn default() -> Self {
        Self { origin: Instant::now() }
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Now {
        let wall = Timestamp::try_from(SystemTime::now()).unwrap_or(Timestamp::UNIX_EPOCH);
        Now { monotonic: self.origin.elapsed(), wall }
    }
}

/// An ID source that uses the kernel's random number generator and the clock.
#[derive(Debug, Default)]
pub struct SystemIds;

impl IdSource for SystemIds {
    fn random(&self) -> u128 {
        podium_std_ext::draw_unique()
    }
}

/// Formats 128 random bits as a version 4 UUID.
pub(crate) fn uid(random: u128) -> String {
    const VERSION: u128 = 0xf << 76;
    const VARIANT: u128 = 0b11 << 62;
    let bits = (random & !VERSION & !VARIANT) | (0x4 << 76) | (0b10 << 62);
    let hex = format!("{bits:032x}");
    format!("{}-{}-{}-{}-{}", &hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..])
}

/// Returns the five-character suffix for `generateName`. It has no vowels, so that it cannot spell a word.
#[allow(clippy::arithmetic_side_effects, reason = "the radix is a constant")]
pub(crate) fn suffix(random: u128) -> String {
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let radix = ALPHABET.len() as u128;
    let mut rest = random;
    (0..5)
        .map(|_| {
            let digit = (rest % radix) as usize;
            rest /= radix;
            char::from(ALPHABET[digit])
        })
        .collect()
}

/// Yields to the async executor once. Works on any executor.
pub async fn yield_now() {
    let mut has_yielded = false;
    let poll = |context: &mut std::task::Context<'_>| {
        if std::mem::replace(&mut has_yielded, true) {
            return std::task::Poll::Ready(());
        }
        context.waker().wake_by_ref();
        std::task::Poll::Pending
    };
    std::future::poll_fn(poll).await;
}

/// Yields every few milliseconds in a long loop. `done` is the number of objects processed.
pub(crate) async fn yield_periodically(done: usize) {
    const YIELD_INTERVAL: usize = 64;
    if done > 0 && done.is_multiple_of(YIELD_INTERVAL) {
        yield_now().await;
    }
}

#[cfg(test)]
mod tests {
    use super::{suffix, uid};

    #[test]
    fn uids_are_version_4_uuids() {
        assert_eq!(uid(0), "00000000-0000-4000-8000-000000000000");
        assert_eq!(uid(u128::MAX), "ffffffff-ffff-4fff-bfff-ffffffffffff");
    }

    #[test]
    fn suffixes_have_five_characters_without_vowels() {
        for random in [0, 1, 12_345_678_901_234_567_890, u128::MAX] {
            let suffix = suffix(random);
            assert_eq!(suffix.len(), 5);
            assert!(suffix.chars().all(|c| "bcdfghjklmnpqrstvwxz2456789".contains(c)), "{suffix}");
        }
    }
}
