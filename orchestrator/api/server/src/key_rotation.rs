//! Key rotation state machine for CAs and token-signing keys. No I/O.
//!
//! ```text
//!   Announced ── distributed ──► Signs ── next key signs ──► Retired ── overlap expires ──► removed
//!   trusted                      trusted                     trusted
//! ```
//!
//! Each key's phase is stored with the key, so a new Raft leader resumes the rotation. A key starts signing only after
//! all verifiers trust it, and the old key stays trusted for the whole overlap period. The exception is a compromised
//! key: then one new key immediately replaces all others ([`RotationRing::with_single_key`]). Times are Unix seconds.

use serde::{Deserialize, Serialize};

/// Maximum keys in a ring, since clients receive all of them. Automatic token key rotation needs six.
const KEYS_MAX: usize = 16;
/// Time between announcing a new key and signing with it in automatic rotation. External verifiers cache the keys.
const NOTICE_SECONDS: i64 = 24 * 3600;

/// A key's phase in key rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KeyPhase {
    /// Trusted, but not signing yet.
    Announced {
        /// When the key was announced, in Unix seconds.
        since: i64,
        /// Minimum seconds between the announcement and the key's promotion to signing key.
        notice: i64,
        /// Seconds for which the previous key stays trusted after promotion.
        overlap: i64,
    },
    /// The active signing key.
    Signs {
        /// When the key became the signing key, in Unix seconds. Unknown for a cluster's first key.
        since: Option<i64>,
    },
    /// Still trusted, but no longer signing.
    Retired {
        /// When the key stops being trusted, in Unix seconds.
        until: i64,
    },
}

impl Default for KeyPhase {
    fn default() -> Self {
        Self::Signs { since: None }
    }
}

/// Stored form of a key. It is JSON, so later releases can add fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry<Key> {
    #[serde(flatten)]
    pub key: Key,
    #[serde(default)]
    pub stage: KeyPhase,
}

/// A key ring: all keys that are currently trusted for one purpose, such as signing tokens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationRing<Key> {
    /// The signing key. Flattened, so that releases without rotation can still read it.
    #[serde(flatten)]
    pub signer: Entry<Key>,
    /// The keys that are trusted but do not sign, newest first.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Entry<Key>>,
}

/// Inputs of rotation planning, besides the ring.
#[derive(Debug, Clone, Copy)]
pub struct RotationInputs {
    /// Wall-clock time in Unix seconds. The clock may be wrong.
    pub now: i64,
    /// Whether the current ring has had time to propagate, by the monotonic clock.
    pub has_propagated: bool,
    /// Automatic rotation period in seconds. `None` disables it.
    pub period: Option<i64>,
}

/// The next rotation step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// Record the signing key's start time.
    Date,
    /// Announce a new key.
    Announce,
    /// Make the announced key the signer.
    Promote,
    /// Remove expired keys.
    Drop,
}

/// The ring has too many keys to announce another.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cannot rotate: the maximum of {KEYS_MAX} keys are already trusted; wait until one expires, or replace them all with --now"
)]
pub struct RingFull;

/// An announced key's index in [`RotationRing::others`], and the fields of its [`KeyPhase::Announced`].
struct Announcement {
    index: usize,
    since: i64,
    notice: i64,
    overlap: i64,
}

impl<Key> RotationRing<Key> {
    /// Creates a ring with a single key.
    pub fn with_single_key(key: Key, since: Option<i64>) -> Self {
        Self { signer: Entry { key, stage: KeyPhase::Signs { since } }, others: Vec::new() }
    }

    /// Returns all keys, signer first.
    pub fn entries(&self) -> impl Iterator<Item = &Entry<Key>> {
        std::iter::once(&self.signer).chain(&self.others)
    }

    /// Returns true if a new key has been announced but does not sign yet.
    pub fn is_rotating(&self) -> bool {
        self.announced().is_some()
    }

    /// Returns the rotation step that is due, if any: promoting an announced key after its notice period, dropping
    /// expired keys, or announcing a new key once the signing key is `period` seconds old. `Date` records the start
    /// time of a signing key that has none.
    pub fn plan(
        &self,
        RotationInputs { now, has_propagated, period }: RotationInputs,
    ) -> Option<RotationStep> {
        // A future timestamp comes from a wrong clock; do not wait for it.
        let has_passed = |since: i64, span: i64| now.abs_diff(since) >= span.unsigned_abs();
        if let Some(Announcement { since, notice, .. }) = self.announced() {
            return (has_propagated && has_passed(since, notice)).then_some(RotationStep::Promote);
        }
        if has_propagated && self.others.iter().any(|entry| entry.is_expired(now)) {
            return Some(RotationStep::Drop);
        }
        match (self.signer.stage, period?) {
            (KeyPhase::Signs { since: Some(since) }, period) => {
                (has_passed(since, period) && !self.is_full()).then_some(RotationStep::Announce)
            }
            (
                KeyPhase::Signs { since: None }
                | KeyPhase::Announced { .. }
                | KeyPhase::Retired { .. },
                _,
            ) => Some(RotationStep::Date),
        }
    }

    /// Performs a rotation step. `make` generates the next signing key, and its errors are returned. The old signing
    /// key stays trusted for `overlap` seconds.
    pub fn take<Error>(
        &mut self,
        step: RotationStep,
        (now, overlap): (i64, i64),
        make: impl FnOnce(&Key) -> Result<Key, Error>,
    ) -> Result<(), Error> {
        match step {
            RotationStep::Date => self.signer.stage = KeyPhase::Signs { since: Some(now) },
            RotationStep::Announce => {
                let stage = KeyPhase::Announced { since: now, notice: NOTICE_SECONDS, overlap };
                self.others.insert(0, Entry { key: make(&self.signer.key)?, stage });
            }
            RotationStep::Promote => self.promote(now),
            RotationStep::Drop => self.others.retain(|entry| !entry.is_expired(now)),
        }
        Ok(())
    }

    /// Starts a manual rotation. The key signs as soon as it has propagated. An already announced key is used instead,
    /// if there is one.
    ///
    /// # Errors
    /// Fails if the ring is full.
    pub fn announce(&mut self, key: Key, now: i64, overlap: i64) -> Result<(), RingFull> {
        let stage = KeyPhase::Announced { since: now, notice: 0, overlap };
        match self.announced() {
            Some(Announcement { index, .. }) => self.others[index].stage = stage,
            None if self.is_full() => return Err(RingFull),
            None => self.others.insert(0, Entry { key, stage }),
        }
        Ok(())
    }

    fn promote(&mut self, now: i64) {
        let Some(Announcement { index, since, overlap, .. }) = self.announced() else { return };
        std::mem::swap(&mut self.signer, &mut self.others[index]);
        self.signer.stage = KeyPhase::Signs { since: Some(now) };
        // A leader with a slow clock must not shorten the overlap.
        let end = now.max(since).saturating_add(overlap);
        self.others[index].stage = KeyPhase::Retired { until: end };
        // No earlier key outlasts the one that it preceded.
        for entry in &mut self.others {
            if let KeyPhase::Retired { until } = &mut entry.stage {
                *until = end.min(*until);
            }
        }
    }

    /// Returns the key that has been announced but does not sign yet.
    fn announced(&self) -> Option<Announcement> {
        self.others.iter().enumerate().find_map(|(index, entry)| match entry.stage {
            KeyPhase::Announced { since, notice, overlap } => {
                Some(Announcement { index, since, notice, overlap })
            }
            KeyPhase::Signs { .. } | KeyPhase::Retired { .. } => None,
        })
    }

    fn is_full(&self) -> bool {
        self.others.len() + 1 >= KEYS_MAX
    }
}

impl<Key> Entry<Key> {
    fn is_expired(&self, now: i64) -> bool {
        matches!(self.stage, KeyPhase::Retired { until } if until <= now)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    const DAY: i64 = 24 * 3600;
    const YEAR: i64 = 365 * DAY;

    /// Performs all rotation steps that are due. As in production, each change counts as not yet propagated.
    fn settle(ring: &mut RotationRing<u32>, mut sight: RotationInputs) {
        while let Some(turn) = ring.plan(sight) {
            let Ok(()) = ring.take(turn, (sight.now, YEAR), |it| Ok::<_, Infallible>(it + 1));
            sight.has_propagated = false;
        }
    }

    fn keys(ring: &RotationRing<u32>) -> Vec<u32> {
        ring.entries().map(|it| it.key).collect()
    }

    #[test]
    fn new_key_signs_only_after_propagating_and_old_key_stays_trusted_for_the_overlap() {
        let mut ring = RotationRing::with_single_key(0, None);
        let mut at = |now, has_propagated, asked: Option<u32>| {
            asked.into_iter().for_each(|key| ring.announce(key, now, DAY).expect("room"));
            settle(&mut ring, RotationInputs { now, has_propagated, period: None });
            keys(&ring)
        };
        assert_eq!(at(9 * YEAR, true, None), [0], "nobody has asked");
        assert_eq!(at(10, false, Some(1)), [0, 1]);
        assert_eq!(at(YEAR, false, None), [0, 1], "no clock says that it is known");
        assert_eq!(at(20, false, Some(2)), [0, 1], "asked twice");
        assert_eq!(at(0, true, None), [1, 0]);
        assert_eq!(at(DAY + 19, true, None), [1, 0], "that clock was behind");
        assert_eq!(at(DAY + 20, false, None), [1, 0]);
        assert_eq!(at(DAY + 20, true, None), [1]);
    }

    #[test]
    fn automatic_rotation_never_drops_a_key_early_and_keeps_at_most_seven() {
        for step in [DAY / 4, 7 * DAY, 100 * DAY, 2 * YEAR] {
            let (mut ring, mut signed) = (RotationRing::with_single_key(0, None), Vec::new());
            for now in (0..20 * YEAR).step_by(step as usize) {
                let known = keys(&ring);
                settle(
                    &mut ring,
                    RotationInputs { now, has_propagated: true, period: Some(90 * DAY) },
                );
                assert!(known.contains(&ring.signer.key), "it signs unannounced");
                signed.retain(|(key, _)| *key != ring.signer.key);
                signed.push((ring.signer.key, now + YEAR));
                let all = keys(&ring);
                assert!(signed.iter().all(|(key, end)| *end <= now || all.contains(key)));
                assert!(all.len() <= 7, "{all:?}");
            }
            assert!(ring.signer.key >= 3, "{step}");
        }
    }

    #[test]
    fn manual_rotations_and_clock_jumps_keep_the_ring_bounded() {
        let mut ring = RotationRing::with_single_key(0, None);
        for now in [0, YEAR / 2].into_iter().cycle().take(200) {
            settle(&mut ring, RotationInputs { now, has_propagated: true, period: Some(DAY) });
        }
        assert_eq!(keys(&ring).len(), KEYS_MAX);
        assert_eq!(ring.announce(99, 0, 0), Err(RingFull));
    }
}
