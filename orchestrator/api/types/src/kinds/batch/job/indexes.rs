//! Sets of Job completion indexes, written as `1,3-5,7`.

use std::fmt;
use std::ops::Range;

/// A set of indexes. Its memory use is proportional to its text form, not to the number of indexes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes {
    /// Sorted, non-empty and non-adjacent ranges.
    runs: Vec<Range<u32>>,
}

impl Indexes {
    /// Returns `None` unless the text is a list of indexes and ranges in increasing order.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let mut set = Self::default();
        if text.is_empty() {
            return Some(set);
        }
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let run = first.parse().ok()?..last.parse::<u32>().ok()?.checked_add(1)?;
            if run.is_empty() || run.start < set.end() {
                return None;
            }
            set.add(run);
        }
        Some(set)
    }

    #[must_use]
    pub fn count(&self) -> usize {
        self.runs.iter().map(ExactSizeIterator::len).sum()
    }

    /// The largest index plus one.
    #[must_use]
    pub fn end(&self) -> u32 {
        self.runs.last().map_or(0, |run| run.end)
    }

    #[must_use]
    pub fn contains(&self, index: u32) -> bool {
        let position = self.runs.partition_point(|run| run.end <= index);
        self.runs.get(position).is_some_and(|run| run.start <= index)
    }

    pub fn insert(&mut self, index: u32) {
        self.add(index..index.saturating_add(1));
    }

    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut runs: Vec<&Range<u32>> = self.runs.iter().chain(&other.runs).collect();
        runs.sort_by_key(|run| run.start);
        let mut both = Self::default();
        runs.into_iter().for_each(|run| both.add(run.clone()));
        both
    }

    /// The subset of indexes below `end`.
    #[must_use]
    pub fn below(&self, end: u32) -> Self {
        let runs = self.runs.iter().map(|run| run.start..run.end.min(end));
        Self { runs: runs.filter(|run| !run.is_empty()).collect() }
    }

    /// The indexes below `end` that are not in the set, in increasing order.
    pub fn missing(&self, end: u32) -> impl Iterator<Item = u32> {
        let starts = [0].into_iter().chain(self.runs.iter().map(|run| run.end));
        let ends = self.runs.iter().map(|run| run.start).chain([end]);
        starts.zip(ends).flat_map(move |(from, to)| from..to.min(end))
    }

    fn add(&mut self, new: Range<u32>) {
        let from = self.runs.partition_point(|run| run.end < new.start);
        let to = self.runs.partition_point(|run| run.start <= new.end);
        let touched = self.runs[from..to].iter();
        let joined =
            touched.fold(new, |joined, run| joined.start.min(run.start)..joined.end.max(run.end));
        self.runs.splice(from..to, [joined]);
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, run) in self.runs.iter().enumerate() {
            write!(f, "{}{}", if position == 0 { "" } else { "," }, run.start)?;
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
    fn indexes_parse_only_in_increasing_order() {
        assert_eq!(Indexes::parse("0,1,3-4,5,9").expect("a set").to_string(), "0,1,3-5,9");
        for wrong in ["1,", "3,1", "1-3,2", "3-1", "-1", "a", "0-4294967295"] {
            assert_eq!(Indexes::parse(wrong), None, "{wrong}");
        }
    }

    proptest! {
        #[test]
        fn indexes_behave_like_a_set(some in prop::collection::vec(0_u32..30, 0..40), end in 0_u32..35) {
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
