//! Evidence that two members have different histories. Does no I/O.
//!
//! Raft assumes that no member forgets what it has acknowledged. After disks are rolled back or copied, two members can
//! have different entries at the same term and index, or a leader can lack committed entries. Transaction IDs show that
//! while both logs have the entries. For older ones, each member keeps hashes of its state: for each of the last
//! [`DENSE`] entries, and ever fewer before them. All members keep the same indices, so a branch is found unless it is
//! shorter than about 1 % of the distance by which the other member is ahead.

use std::collections::BTreeMap;

use openraft::EntryPayload;

use crate::consensus::{Entry, position};
use crate::epoch_fence::era;
use crate::format::history::{Samples, SavedSamples};
use crate::format::v1;
use crate::log::LogCache;
use crate::state::{Command, Position, State};

const DENSE: u64 = 1024;
/// An index that 2^n divides is kept for 2^n times this many entries.
const SPARSE: u64 = 256;
/// A summary has this many entries before each of its two positions.
const WINDOW: u64 = 32;

/// The hashes of the state by log index, within one recovery epoch.
#[derive(Debug, Default)]
pub(crate) struct StateHashes {
    epoch: u64,
    samples: BTreeMap<u64, u64>,
}

impl StateHashes {
    pub(crate) fn record(&mut self, state: &State) {
        let Some(Position { term, index: latest }) = state.applied else { return };
        if era(term) != self.epoch {
            *self = Self { epoch: era(term), samples: BTreeMap::new() };
        }
        self.samples.insert(latest, state.view.hash());
        if latest.is_multiple_of(DENSE) {
            let find_lifetime =
                |index: u64| SPARSE.saturating_mul(index & index.wrapping_neg()).max(DENSE);
            self.samples.retain(|index, _| latest.saturating_sub(*index) <= find_lifetime(*index));
        }
    }

    /// Returns the latest sample of each spacing, up to `index`.
    pub(crate) fn select(&self, index: u64) -> Samples {
        let rounded = (0..u64::BITS).map(|bits| index >> bits << bits);
        let mut samples: Samples =
            rounded.filter_map(|index| Some((index, *self.samples.get(&index)?))).collect();
        samples.dedup();
        samples
    }

    pub(crate) fn contradicts(&self, others: &Samples) -> bool {
        others.iter().any(|(index, hash)| self.samples.get(index).is_some_and(|own| own != hash))
    }

    pub(crate) fn export(&self) -> SavedSamples {
        SavedSamples { epoch: self.epoch, samples: self.samples.clone().into_iter().collect() }
    }

    /// Takes a leader's samples for the entries after `applied`, which its snapshot skips.
    pub(crate) fn adopt(&mut self, applied: u64, leader: SavedSamples) {
        self.samples.retain(|index, _| *index <= applied && self.epoch == leader.epoch);
        self.epoch = leader.epoch;
        self.samples.extend(leader.samples.into_iter().filter(|(index, _)| *index > applied));
    }

    /// Adds the samples from before the loaded snapshot. The log supplies the later ones.
    pub(crate) fn import(&mut self, saved: SavedSamples) {
        let first = self.samples.keys().next().copied().filter(|_| saved.epoch == self.epoch);
        self.samples.extend(saved.samples.into_iter().filter(|(index, _)| Some(*index) < first));
    }
}

pub(crate) fn summarize_entry(entry: &Entry) -> (v1::Position, u128) {
    let id = match &entry.payload {
        EntryPayload::Normal(command) => match &**command {
            Command::Transact { transaction, .. } => transaction.id.0,
            Command::Compact { .. } | Command::Announce { .. } | Command::Raise { .. } => 0,
        },
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    };
    (position(&entry.log_id).into(), id)
}

/// Summarizes the entries up to the asker's applied index, up to the end of the shorter log, and at the end of each
/// term in between.
pub(crate) fn summarize_log(log: &LogCache, applied: u64, last: u64) -> Vec<(v1::Position, u128)> {
    let last = last.min(log.last().unwrap_or_default().index);
    let find_term = |index: u64| log.get(index).map(|entry| position(&entry.log_id).term);
    let start = applied.max(log.previous.unwrap_or_default().index);
    let term_ends =
        (start..last).filter(|index| find_term(*index) != find_term(index.saturating_add(1)));
    let windows = [applied, applied.saturating_add(WINDOW), last]
        .into_iter()
        .flat_map(|end| end.saturating_sub(WINDOW)..=end.min(last));
    let indices: std::collections::BTreeSet<u64> = windows.chain(term_ends).collect();
    indices.into_iter().filter_map(|index| log.get(index)).map(summarize_entry).collect()
}

/// Whether the log has another transaction at the same term and index.
pub(crate) fn has_other_entry(log: &LogCache, (at, id): (v1::Position, u128)) -> bool {
    log.get(at.index).map(summarize_entry).is_some_and(|own| own.0 == at && own.1 != id)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Revision;

    fn record_branch(fork: u64, end: u64) -> StateHashes {
        let (mut hashes, mut state) = (StateHashes::default(), State::new());
        for index in 1..=end {
            state.applied = Some(Position { term: 1, index });
            state.view.revision = Revision(index + u64::from(index > fork));
            hashes.record(&state);
        }
        hashes
    }

    #[test]
    fn branch_of_one_percent_of_the_distance_is_found() {
        const END: u64 = 110_001;
        let ahead = record_branch(END, END);
        assert!(ahead.samples.len() < 3000);
        for (fork, end) in [(9_001, 10_001), (END - 1000, END - 999), (10_001, 10_001)] {
            assert_eq!(record_branch(fork, end).contradicts(&ahead.select(end)), fork < end);
        }
    }
}
