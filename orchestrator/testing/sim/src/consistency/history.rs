//! The reference history against which the simulator checks all observations of the store: what each revision changed, and what each key
//! held at each revision.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use podium_store::View;

use super::{Violation, same_record, shown};

/// One change of one key, as a watcher delivers it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub key: Arc<str>,
    /// The new value; `None` for a deletion.
    pub value: Option<Bytes>,
    pub ends_transaction: bool,
}

/// What a key held at some revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyState {
    pub(crate) value: Bytes,
    pub(crate) created: u64,
    pub(crate) modified: u64,
    pub(crate) version: u64,
}

/// The changes of each revision.
#[derive(Default)]
pub struct History {
    /// The base revision after a forced recovery. Earlier revisions are unknown.
    start: u64,
    /// The changes of each revision after `start`.
    revisions: Vec<Vec<KeyChange>>,
    transactions: u64,
    keys: BTreeMap<Arc<str>, BTreeMap<u64, Option<KeyState>>>,
    /// The revision that wrote each unique value. Each such value identifies one transaction.
    puts: BTreeMap<Bytes, u64>,
    /// Revisions delivered ahead of a gap, by a watcher that started from a snapshot.
    early: BTreeMap<u64, (String, Vec<KeyChange>)>,
}

impl History {
    /// The last revision in the history.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.start + self.revisions.len() as u64
    }

    /// Returns the revision at which the history starts, which a forced recovery resets.
    pub(crate) fn start(&self) -> u64 {
        self.start
    }

    /// The number of transactions ever added to the history.
    #[must_use]
    pub fn transactions(&self) -> u64 {
        self.transactions
    }

    /// What a revision changed, in order.
    #[must_use]
    pub fn changes(&self, revision: u64) -> &[KeyChange] {
        let index = revision.checked_sub(self.start + 1).map(|index| index as usize);
        index.and_then(|index| self.revisions.get(index)).map_or(&[], Vec::as_slice)
    }

    /// Whether no later revision belongs to the same transaction.
    #[must_use]
    pub fn ends_transaction(&self, revision: u64) -> bool {
        self.changes(revision).last().is_none_or(|change| change.ends_transaction)
    }

    /// Returns the revision before the transaction that ends at `last`, and that transaction's changes.
    #[must_use]
    pub fn transaction(&self, last: u64) -> (u64, Vec<KeyChange>) {
        let before = (0..last).rfind(|revision| self.ends_transaction(*revision)).unwrap_or(0);
        (before, (before + 1..=last).flat_map(|revision| self.changes(revision)).cloned().collect())
    }

    pub(super) fn deliver(
        &mut self,
        who: &str,
        revision: u64,
        facts: Vec<KeyChange>,
    ) -> Result<(), Violation> {
        if revision <= self.start {
            return Ok(());
        }
        if revision <= self.end() {
            let known = self.changes(revision);
            if known == facts {
                return Ok(());
            }
            return Err(Violation::Contradiction {
                revision,
                who: who.to_owned(),
                claimed: describe(&facts),
                known: describe(known),
            });
        }
        if revision != self.end() + 1 {
            self.early.entry(revision).or_insert_with(|| (who.to_owned(), facts));
            return Ok(());
        }
        let mut verdict = self.establish(revision, facts);
        while let Some((_, facts)) = self.early.remove(&(self.end() + 1)) {
            verdict = verdict.and(self.establish(self.end() + 1, facts));
        }
        verdict
    }

    /// Discards everything after a revision.
    pub(super) fn cut(&mut self, revision: u64) {
        self.revisions.truncate(revision.saturating_sub(self.start) as usize);
        self.puts.retain(|_, put| *put <= revision);
        drop(self.early.split_off(&(revision + 1)));
        self.keys.retain(|_, versions| {
            drop(versions.split_off(&(revision + 1)));
            !versions.is_empty()
        });
    }

    /// Restarts the history after a forced recovery, from the surviving member's view. The view must agree with the old history up to
    /// revision `had`.
    pub(super) fn begin(&mut self, who: &str, view: &View, had: u64) -> Result<(), Violation> {
        let differs = |(key, known): &(&Arc<str>, &KeyState)| {
            let record = view.get(key).filter(|record| record.mod_revision.0 <= had);
            record.is_some_and(|record| !same_record(record, known))
        };
        let verdict = match self.state(had).find(differs) {
            None => Ok(()),
            Some((key, known)) => Err(Violation::Contradiction {
                revision: had,
                who: who.to_owned(),
                claimed: format!("{:?}", view.get(key)),
                known: format!("{key} as {known:?}"),
            }),
        };
        self.start = view.revision().0;
        self.revisions.clear();
        self.early.clear();
        self.keys.clear();
        for record in view.range("") {
            let known = KeyState {
                value: record.value.clone(),
                created: record.create_revision.0,
                modified: record.mod_revision.0,
                version: record.version,
            };
            self.puts.insert(record.value.clone(), known.modified);
            self.keys.entry(record.key.clone()).or_default().insert(known.modified, Some(known));
        }
        verdict
    }

    fn establish(&mut self, revision: u64, facts: Vec<KeyChange>) -> Result<(), Violation> {
        let mut verdict = Ok(());
        for fact in &facts {
            if let Some(value) = &fact.value
                && let Some(first) = self.puts.insert(value.clone(), revision)
                && first != revision
                && is_unique(value)
            {
                verdict = Err(Violation::Repeated { tag: shown(value), first, second: revision });
            }
            let before = self.at(&fact.key, revision - 1).cloned();
            let known = fact.value.clone().map(|value| match before {
                Some(before) => KeyState {
                    value,
                    created: before.created,
                    modified: revision,
                    version: before.version + 1,
                },
                None => KeyState { value, created: revision, modified: revision, version: 1 },
            });
            self.keys.entry(fact.key.clone()).or_default().insert(revision, known);
        }
        self.revisions.push(facts);
        self.transactions += u64::from(self.ends_transaction(revision));
        verdict
    }

    /// What `key` held at `revision`.
    pub(crate) fn at(&self, key: &str, revision: u64) -> Option<&KeyState> {
        as_of(self.keys.get(key)?, revision)
    }

    /// The revisions in `from..=to` at which `key` may have changed, plus `from` itself.
    pub(crate) fn moments(&self, key: &str, from: u64, to: u64) -> Vec<u64> {
        let from = from.max(self.start);
        let mut moments = vec![from];
        if let Some(versions) = self.keys.get(key) {
            moments.extend(
                versions
                    .range((Bound::Excluded(from), Bound::Included(to.max(from))))
                    .map(|(at, _)| *at),
            );
        }
        moments
    }

    /// Every key that existed at `revision`, in key order, with its state at that revision.
    pub(crate) fn state(&self, revision: u64) -> impl Iterator<Item = (&Arc<str>, &KeyState)> {
        self.keys
            .iter()
            .filter_map(move |(key, versions)| as_of(versions, revision).map(|known| (key, known)))
    }
}

fn as_of(versions: &BTreeMap<u64, Option<KeyState>>, revision: u64) -> Option<&KeyState> {
    versions
        .range((Bound::Unbounded, Bound::Included(revision)))
        .next_back()
        .and_then(|(_, known)| known.as_ref())
}

/// Whether a value comes from the store workload, whose values identify their transaction and are written once. API objects may repeat.
fn is_unique(value: &Bytes) -> bool {
    value.starts_with(b"#")
}

pub(super) fn describe(facts: &[KeyChange]) -> String {
    let parts: Vec<String> = facts
        .iter()
        .map(|fact| match &fact.value {
            Some(value) => format!("{}={}", fact.key, shown(value)),
            None => format!("{} removed", fact.key),
        })
        .collect();
    if parts.is_empty() { "nothing".to_owned() } else { parts.join(", ") }
}
