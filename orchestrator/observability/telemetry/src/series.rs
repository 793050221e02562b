//! Labelled metric series with bounded cardinality.

use std::collections::BTreeMap;
use std::sync::Mutex;

use podium_std_ext::MutexExt as _;

use crate::Labels;

/// The label value of the series that absorbs all label combinations beyond the limit.
pub const OTHER: &str = "other";

/// Maximum number of series. A cluster has far fewer webhooks or priority levels, but their names change and series are
/// never removed.
const SERIES_MAX: usize = 200;

/// A metric with one value for each combination of `N` label values. Once the limit on combinations is reached, all new
/// ones share one value, whose labels are all [`OTHER`].
#[derive(Debug)]
pub struct Series<const N: usize, Value> {
    names: [&'static str; N],
    values: Mutex<BTreeMap<[String; N], Value>>,
}

impl<const N: usize, Value: Default> Series<N, Value> {
    /// Creates an empty collection with these label names.
    #[must_use]
    pub const fn new(names: [&'static str; N]) -> Self {
        Self { names, values: Mutex::new(BTreeMap::new()) }
    }

    /// Changes the value that has these labels.
    pub fn change(&self, labels: [&str; N], change: impl FnOnce(&mut Value)) {
        let mut labels = labels.map(str::to_owned);
        let mut values = self.values.lock_unpoisoned();
        if values.len() >= SERIES_MAX && !values.contains_key(&labels) {
            labels = [OTHER; N].map(str::to_owned);
        }
        change(values.entry(labels).or_default());
    }

    /// Visits each value with its labels.
    pub fn for_each(&self, mut visit: impl FnMut(&Labels<'_>, &Value)) {
        for (labels, value) in &*self.values.lock_unpoisoned() {
            let labels: [_; N] =
                std::array::from_fn(|index| (self.names[index], labels[index].as_str()));
            visit(&labels, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_sets_over_limit_share_overflow_series() {
        let series = Series::<1, u64>::new(["name"]);
        for name in (0..1000).chain([0]) {
            series.change([&name.to_string()], |count| *count += 1);
        }
        let mut values = BTreeMap::new();
        series.for_each(|labels, count| values.extend([(labels[0].1.to_owned(), *count)]));
        assert_eq!((values.len(), values["0"], values[OTHER]), (SERIES_MAX + 1, 2, 800));
    }
}
