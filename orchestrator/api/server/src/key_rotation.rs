//! Keys that are replaced while they are in use: those of an authority, and those that sign tokens. Pure.
//!
//! ```text
//!   Announced ── everybody knows it ──► Signs ── another signs ──► Retired ── its overlap is over ──► gone
//!   trusted                             trusted                    trusted
//! ```
//!
//! The stage of each key is on record beside it, so whoever leads next goes on from there. Nothing is signed by a key that somebody
//! does not know yet, and nothing ends before its time; unless a key was stolen, and one is put in the place of all ([`RotationRing::alone`]).
//! Times are seconds since 1970.

use serde::{Deserialize, Serialize};

/// Every client is told all of them. Tokens need six when nobody asks for more.
const KEYS_MAX: usize = 16;
/// Whoever checks tokens by itself keeps the keys for a while. It has so long to learn of one that nobody has asked for.
const NOTICE_SECONDS: i64 = 24 * 3600;

/// How far a key has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum KeyPhase {
    /// It is trusted, and signs nothing yet.
    Announced {
        /// Since when.
        since: i64,
        /// For so many seconds at least.
        notice: i64,
        /// For how many seconds the key before it is trusted when this one signs.
        overlap: i64,
    },
    /// It signs.
    Signs {
        /// Since when; the first key of a cluster does not know.
        since: Option<i64>,
    },
    /// It signs no more, and is trusted.
    Retired {
        /// Until when.
        until: i64,
    },
}

impl Default for KeyPhase {
    fn default() -> Self {
        Self::Signs { since: None }
    }
}

/// A key as it is kept: JSON, whose fields may grow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry<Key> {
    /// The key.
    #[serde(flatten)]
    pub key: Key,
    /// How far it has come.
    #[serde(default)]
    pub stage: KeyPhase,
}

/// All keys of one purpose that count.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationRing<Key> {
    /// The one that signs. In a record it stands where a version that knows no others looks for it.
    #[serde(flatten)]
    pub signer: Entry<Key>,
    /// The newest first.
    #[serde(default = "Vec::new", skip_serializing_if = "Vec::is_empty")]
    pub others: Vec<Entry<Key>>,
}

/// What a decision rests on, beside the ring.
#[derive(Debug, Clone, Copy)]
pub struct RotationInputs {
    /// The time, by a clock that may be wrong.
    pub now: i64,
    /// Whether everybody has had the time to learn of the ring as it is, by a clock that nobody sets.
    pub has_spread: bool,
    /// After so many seconds a key is replaced unasked; `None`: never.
    pub period: Option<i64>,
}

/// What is to be done next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// The signer's time begins to count.
    Date,
    /// A new key is announced.
    Announce,
    /// The one that is announced signs.
    Promote,
    /// Those whose time is over go.
    Drop,
}

/// Why no key is announced.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{KEYS_MAX} keys are trusted already: wait until one ends, or drop them all by --now")]
pub struct RingFull;

impl<Key> RotationRing<Key> {
    /// One key, and no other.
    pub fn alone(key: Key, since: Option<i64>) -> Self {
        Self { signer: Entry { key, stage: KeyPhase::Signs { since } }, others: Vec::new() }
    }

    /// All keys; the first signs.
    pub fn entries(&self) -> impl Iterator<Item = &Entry<Key>> {
        std::iter::once(&self.signer).chain(&self.others)
    }

    /// Whether a key waits to sign.
    pub fn is_turning(&self) -> bool {
        self.announced().is_some()
    }

    /// What is to be done now, if anything.
    pub fn plan(
        &self,
        RotationInputs { now, has_spread, period }: RotationInputs,
    ) -> Option<RotationStep> {
        // A time in the future was told by a wrong clock, and is not waited for.
        let has_passed = |since: i64, span: i64| now.abs_diff(since) >= span.unsigned_abs();
        if let Some((_, since, notice, _)) = self.announced() {
            return (has_spread && has_passed(since, notice)).then_some(RotationStep::Promote);
        }
        if has_spread && self.others.iter().any(|it| it.is_over(now)) {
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

    /// Takes a turn. `make` gives a key to follow the signer, which is then trusted for `overlap` seconds more.
    ///
    /// # Errors
    /// Those of `make`.
    pub fn take<Error>(
        &mut self,
        turn: RotationStep,
        (now, overlap): (i64, i64),
        make: impl FnOnce(&Key) -> Result<Key, Error>,
    ) -> Result<(), Error> {
        match turn {
            RotationStep::Date => self.signer.stage = KeyPhase::Signs { since: Some(now) },
            RotationStep::Announce => {
                let stage = KeyPhase::Announced { since: now, notice: NOTICE_SECONDS, overlap };
                self.others.insert(0, Entry { key: make(&self.signer.key)?, stage });
            }
            RotationStep::Promote => self.promote(now),
            RotationStep::Drop => self.others.retain(|it| !it.is_over(now)),
        }
        Ok(())
    }

    /// Somebody wants another key, which signs as soon as it is known. If one is announced already, that is it.
    ///
    /// # Errors
    /// There are too many.
    pub fn announce(&mut self, key: Key, now: i64, overlap: i64) -> Result<(), RingFull> {
        let stage = KeyPhase::Announced { since: now, notice: 0, overlap };
        match self.announced() {
            Some((place, ..)) => self.others[place].stage = stage,
            None if self.is_full() => return Err(RingFull),
            None => self.others.insert(0, Entry { key, stage }),
        }
        Ok(())
    }

    fn promote(&mut self, now: i64) {
        let Some((place, since, _, overlap)) = self.announced() else { return };
        std::mem::swap(&mut self.signer, &mut self.others[place]);
        self.signer.stage = KeyPhase::Signs { since: Some(now) };
        // A leader whose clock is behind shortens nothing.
        self.others[place].stage =
            KeyPhase::Retired { until: now.max(since).saturating_add(overlap) };
    }

    /// Its place, and the fields of its stage.
    fn announced(&self) -> Option<(usize, i64, i64, i64)> {
        self.others.iter().enumerate().find_map(|(place, it)| match it.stage {
            KeyPhase::Announced { since, notice, overlap } => Some((place, since, notice, overlap)),
            KeyPhase::Signs { .. } | KeyPhase::Retired { .. } => None,
        })
    }

    fn is_full(&self) -> bool {
        self.others.len() + 1 >= KEYS_MAX
    }
}

impl<Key> Entry<Key> {
    fn is_over(&self, now: i64) -> bool {
        matches!(self.stage, KeyPhase::Retired { until } if until <= now)
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    const DAY: i64 = 24 * 3600;
    const YEAR: i64 = 365 * DAY;

    /// Takes turns until there is none; as on a machine, nothing has spread of what was written just now.
    fn settle(ring: &mut RotationRing<u32>, mut sight: RotationInputs) {
        while let Some(turn) = ring.plan(sight) {
            let Ok(()) = ring.take(turn, (sight.now, YEAR), |it| Ok::<_, Infallible>(it + 1));
            sight.has_spread = false;
        }
    }

    fn keys(ring: &RotationRing<u32>) -> Vec<u32> {
        ring.entries().map(|it| it.key).collect()
    }

    #[test]
    fn a_key_is_known_before_it_signs_and_trusted_for_its_overlap() {
        let mut ring = RotationRing::alone(0, None);
        let mut at = |now, has_spread, asked: Option<u32>| {
            asked.into_iter().for_each(|key| ring.announce(key, now, DAY).expect("room"));
            settle(&mut ring, RotationInputs { now, has_spread, period: None });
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
    fn in_years_of_any_steps_nothing_ends_before_its_time_and_keys_stay_few() {
        for step in [DAY / 4, 7 * DAY, 100 * DAY, 2 * YEAR] {
            let (mut ring, mut signed) = (RotationRing::alone(0, None), Vec::new());
            for now in (0..20 * YEAR).step_by(step as usize) {
                let known = keys(&ring);
                settle(&mut ring, RotationInputs { now, has_spread: true, period: Some(90 * DAY) });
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
    fn neither_orders_nor_a_clock_that_jumps_make_keys_without_end() {
        let mut ring = RotationRing::alone(0, None);
        for now in [0, YEAR / 2].into_iter().cycle().take(200) {
            settle(&mut ring, RotationInputs { now, has_spread: true, period: Some(DAY) });
        }
        assert_eq!(keys(&ring).len(), KEYS_MAX);
        assert_eq!(ring.announce(99, 0, 0), Err(RingFull));
    }
}
