//! Recent event history of one member (the counterpart of etcd's MVCC history).
//!
//! It serves watches and views at past revisions. It is bounded by size here, and by age through the leader's
//! `Compact`. It is not replicated: a member restored from a snapshot has a shorter history and returns `TooOld`
//! sooner.
//!
//! Events are accounted by *partition*: the first three directories of the key, which name an API resource. At the size
//! limit, the largest partition loses its oldest event, so churn in one resource does not expire the watches and
//! continue tokens of a quieter one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::record::Revision;
use crate::view::View;
use crate::watch::WatchEvent;

/// Memory overhead of an event, excluding the value that it retains.
const EVENT_BYTES: usize = 224;
/// The history may use up to the state's size divided by this number, because write rate and relist cost both grow with
/// the cluster size.
const PART_OF_STATE: usize = 4;

/// History retention limits.
#[derive(Debug, Clone, Copy)]
pub struct HistoryLimits {
    /// Maximum number of events. Unlimited in production; tests set it to make a reader fall behind.
    pub events: usize,
    /// Maximum bytes retained only by the history, or a quarter of the state size if that is larger.
    pub bytes: usize,
}

impl Default for HistoryLimits {
    /// Covers 10 minutes of a busy small cluster, in at most 8 MiB of the control plane's 48 MiB.
    fn default() -> Self {
        Self { events: usize::MAX, bytes: 8 * 1024 * 1024 }
    }
}

/// A position in the sequence of events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Cursor {
    revision: Revision,
    /// Counts events from process start, and so orders those that share a revision.
    pub(crate) number: u64,
}

impl Cursor {
    /// The position before all events of a revision.
    pub(crate) fn before(revision: Revision) -> Self {
        Self { revision, number: 0 }
    }

    pub(crate) fn next(self) -> Self {
        Self { number: self.number.saturating_add(1), ..self }
    }
}

#[derive(Debug, Default)]
struct Partition {
    events: VecDeque<Cursor>,
    bytes: usize,
    /// The revision of the last evicted event.
    oldest: Revision,
}

#[derive(Debug)]
pub(crate) struct History {
    limits: HistoryLimits,
    events: BTreeMap<Cursor, Arc<WatchEvent>>,
    partitions: BTreeMap<String, Partition>,
    /// The position after the last event.
    end: Cursor,
    bytes: usize,
    /// No partition has events up to this revision.
    start: Revision,
}

impl History {
    pub(crate) fn new(limits: HistoryLimits, start: Revision) -> Self {
        Self {
            limits,
            events: BTreeMap::new(),
            partitions: BTreeMap::new(),
            end: Cursor::before(start),
            bytes: 0,
            start,
        }
    }

    /// Clears the history and restarts it at a revision.
    pub(crate) fn restart(&mut self, start: Revision) {
        *self = Self::new(self.limits, start);
    }

    /// Returns the revision after which the history has every event of the keys with this prefix.
    pub(crate) fn oldest(&self, prefix: &str) -> Revision {
        let own = partition_name(prefix);
        let overlapping =
            self.partitions.iter().filter(|(name, _)| *name == own || name.starts_with(prefix));
        overlapping.map(|(_, partition)| partition.oldest).fold(self.start, Ord::max)
    }

    pub(crate) fn end(&self) -> Cursor {
        self.end
    }

    /// Iterates over the events from a position on.
    pub(crate) fn events_from(
        &self,
        cursor: Cursor,
    ) -> impl Iterator<Item = (Cursor, &Arc<WatchEvent>)> {
        self.events.range(cursor..).map(|(cursor, event)| (*cursor, event))
    }

    pub(crate) fn push(&mut self, event: &Arc<WatchEvent>) {
        assert!(
            event.revision >= self.end.revision,
            "revision {} follows {}",
            event.revision,
            self.end.revision
        );
        let cursor = Cursor { revision: event.revision, ..self.end };
        let name = partition_name(&event.key);
        let partition = match self.partitions.get_mut(name) {
            Some(partition) => partition,
            None => self.partitions.entry(name.to_owned()).or_default(),
        };
        partition.events.push_back(cursor);
        partition.bytes += cost(event);
        self.bytes += cost(event);
        self.events.insert(cursor, event.clone());
        self.end = cursor.next();
    }

    /// Evicts and returns one event that is compacted, or that exceeds the limits for this state. Over a limit, the
    /// largest partition loses its oldest event.
    pub(crate) fn evict(
        &mut self,
        compacted: Revision,
        state: &View,
    ) -> Option<(Cursor, Arc<WatchEvent>)> {
        let (_, first) = self.events.first_key_value()?;
        let bytes_max = self.limits.bytes.max(state.bytes() / PART_OF_STATE);
        let partition = if first.revision <= compacted {
            self.partitions.get_mut(partition_name(&first.key))
        } else if self.events.len() > self.limits.events || self.bytes > bytes_max {
            self.partitions.values_mut().max_by_key(|partition| partition.bytes)
        } else {
            return None;
        };
        let partition = partition.expect("every event is in a partition");
        let cursor = partition.events.pop_front().expect("the partition has an event");
        let event = self.events.remove(&cursor).expect("partitions list only retained events");
        partition.oldest = event.revision;
        partition.bytes -= cost(&event);
        self.bytes -= cost(&event);
        Some((cursor, event))
    }

    /// Moves the start to a revision up to which all events have been evicted.
    pub(crate) fn skip_to(&mut self, revision: Revision) {
        if revision > self.start {
            assert!(self.events.keys().next().is_none_or(|first| first.revision > revision));
            self.start = revision;
            self.partitions
                .retain(|_, partition| partition.bytes > 0 || partition.oldest > revision);
        }
    }
}

/// Returns a prefix such as `/registry/apps/deployments/`. Keys with fewer directories share the partition with the
/// empty name, and so do address claims: the slash in a CIDR would give every node a partition.
fn partition_name(key: &str) -> &str {
    if key.starts_with("/claims/") {
        return "";
    }
    key.match_indices('/').nth(3).map_or("", |(index, _)| &key[..=index])
}

fn cost(event: &WatchEvent) -> usize {
    EVENT_BYTES + event.previous.as_ref().map_or(0, |record| record.value.len())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{CacheChange, MemberId, Record, StoreHandle as _, WatchCache};

    const VALUE_BYTES: usize = 1000;

    /// Returns how many revisions are retained after 3,000 updates spread over this many keys.
    fn kept(keys: u64) -> u64 {
        let limits = HistoryLimits { bytes: 100 * VALUE_BYTES, ..HistoryLimits::default() };
        let (mirror, value) =
            (WatchCache::new(MemberId(1), limits), Bytes::from(vec![0; VALUE_BYTES]));
        for revision in 1..=keys + 3000 {
            let (key, at) = ((revision % keys).to_string().into(), Revision(revision));
            let value = value.clone();
            let record = Record { key, value, create_revision: at, mod_revision: at, version: 1 };
            assert!(mirror.apply(at, vec![CacheChange::Put(Arc::new(record))]));
        }
        let status = mirror.status();
        status.applied.0 - status.oldest.0
    }

    #[test]
    fn history_is_bounded_by_a_byte_limit_that_grows_with_the_state() {
        assert!((80..100).contains(&kept(10)), "{}", kept(10));
        assert!((700..1000).contains(&kept(4000)), "{}", kept(4000));
    }

    #[test]
    fn partitions_do_not_grow_with_the_nodes() {
        assert_eq!(partition_name("/claims/pod-cidr/10.244.7.0/24"), "");
        assert_eq!(partition_name("/registry/core/nodes/_/n7"), "/registry/core/nodes/");
    }
}
