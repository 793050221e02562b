//! Some of the indexes of a Job, written as `1,3-5,7`.

use std::fmt;
use std::ops::Range;

/// A set of indexes. It costs what its text does, however many they are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes {
    /// In order; none is empty, and none touches the next.
    runs: Vec<Range<u32>>,
}

impl Indexes {
    /// `None` if the text is anything but indexes and ranges of them that rise.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut set = Self::default();
        for part in text.split(',').filter(|_| !text.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let run = first.parse().ok()?..last.parse::<u32>().ok()?.checked_add(1)?;
            if run.is_empty() || run.start < set.end() {
                return None;
            }
            set.add(run);
        }
        Some(set)
    }

    /// How many there are.
    #[must_use]
    pub fn count(&self) -> usize {
        self.runs.iter().map(ExactSizeIterator::len).sum()
    }

    /// One more than the largest.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.runs.last().map_or(0, |run| run.end)
    }

    /// Whether this is one of them.
    #[must_use]
    pub fn contains(&self, index: u32) -> bool {
        let place = self.runs.partition_point(|run| run.end <= index);
        self.runs.get(place).is_some_and(|run| run.start <= index)
    }

    /// Adds one.
    pub fn insert(&mut self, index: u32) {
        self.add(index..index.saturating_add(1));
    }

    /// Those that are in this set or in the other.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut runs: Vec<&Range<u32>> = self.runs.iter().chain(&other.runs).collect();
        runs.sort_by_key(|run| run.start);
        let mut both = Self::default();
        runs.into_iter().for_each(|run| both.add(run.clone()));
        both
    }

    /// Those below `end`.
    #[must_use]
    pub fn below(&self, end: u32) -> Self {
        let runs = self.runs.iter().map(|run| run.start..run.end.min(end));
        Self { runs: runs.filter(|run| !run.is_empty()).collect() }
    }

    /// The indexes below `end` that are not among these, the lowest first.
    pub fn missing(&self, end: u32) -> impl Iterator<Item = u32> {
        let starts = [0].into_iter().chain(self.runs.iter().map(|run| run.end));
        let ends = self.runs.iter().map(|run| run.start).chain([end]);
        starts.zip(ends).flat_map(move |(from, to)| from..to.min(end))
    }

    fn add(&mut self, new: Range<u32>) {
        let from = self.runs.partition_point(|run| run.end < new.start);
        let to = self.runs.partition_point(|run| run.start <= new.end);
        let touched = self.runs[from..to].iter();
        let joined = touched.fold(new, |all, run| all.start.min(run.start)..all.end.max(run.end));
        self.runs.splice(from..to, [joined]);
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, run) in self.runs.iter().enumerate() {
            write!(f, "{}{}", if place == 0 { "" } else { "," }, run.start)?;
            match run.len() {
                0 | 1 => {}
                2 => write!(f, ",{}", run.end.saturating_sub(1))?,
                _ => write!(f, "-{}", run.end.saturating_sub(1))?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::Indexes;

    #[test]
    fn only_what_rises_is_read() {
        assert_eq!(Indexes::parse("0,1,3-4,5,9").expect("a set").to_string(), "0,1,3-5,9");
        for wrong in ["1,", "3,1", "1-3,2", "3-1", "-1", "a", "0-4294967295"] {
            assert_eq!(Indexes::parse(wrong), None, "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn indexes_are_a_set(some in prop::collection::vec(0_u32..30, 0..40), end in 0_u32..35) {
            let mut halves = [Indexes::default(), Indexes::default()];
            some.iter().enumerate().for_each(|(place, index)| halves[place % 2].insert(*index));
            let (set, model) = (halves[0].union(&halves[1]), BTreeSet::from_iter(some));
            prop_assert_eq!(set.below(end).count(), model.range(..end).count());
            prop_assert_eq!(set.contains(end), model.contains(&end));
            prop_assert!(set.missing(end).eq((0..end).filter(|index| !model.contains(index))));
            prop_assert_eq!(Indexes::parse(&set.to_string()), Some(set));
        }
    }
}
