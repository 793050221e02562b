//! What simulated clients have observed of the store. Each observation is checked against the reference history once that history includes
//! its revision.

use std::sync::Arc;

use podium_store::{Guard, Operation, Record, Transaction, View};

use super::history::{History, KeyChange, describe};
use super::{Violation, same_record};

pub(super) enum Observation {
    /// The transaction was committed at the revision.
    Committed { who: String, transaction: Transaction },
    /// The precondition failed at some revision in the range.
    Refused {
        who: String,
        transaction: Transaction,
        guard: usize,
        current: Option<Arc<Record>>,
        from: u64,
        to: u64,
    },
    /// A read returned this view as the complete state at the revision.
    View { who: String, view: View },
}

impl Observation {
    pub(super) fn describe(&self) -> String {
        match self {
            Self::Committed { who, transaction } => {
                format!("transaction {} acknowledged by {who}", transaction.id)
            }
            Self::Refused { who, transaction, .. } => {
                format!("transaction {} refused by {who}", transaction.id)
            }
            Self::View { who, .. } => format!("the view of {who}"),
        }
    }

    pub(super) fn check(&self, revision: u64, history: &History) -> Result<(), Violation> {
        if revision < history.start() {
            return Ok(());
        }
        match self {
            Self::Committed { who, transaction } => committed(who, transaction, revision, history),
            Self::Refused { who, transaction, guard, current, from, to } => {
                let Some(guard) = transaction.guards.get(*guard) else {
                    return Err(Violation::Rule(format!(
                        "{who} refused a guard that {} does not have",
                        transaction.id
                    )));
                };
                // Size preconditions cannot be checked against the history.
                let Some(key) = guard.key() else { return Ok(()) };
                let explained = history.moments(key, *from, *to).into_iter().any(|at| {
                    !holds(guard, at, history) && is_record(key, current.as_deref(), at, history)
                });
                if explained {
                    return Ok(());
                }
                let current = current
                    .as_ref()
                    .map_or_else(|| "nothing".to_owned(), |record| format!("{record:?}"));
                let what = format!(
                    "transaction {} ({guard:?} against {current}, between {from} and {to}, by {who})",
                    transaction.id
                );
                Err(Violation::WrongRefusal { what })
            }
            Self::View { who, view } => viewed(who, view, revision, history),
        }
    }
}

fn committed(
    who: &str,
    transaction: &Transaction,
    revision: u64,
    history: &History,
) -> Result<(), Violation> {
    let (before, changes) = history.transaction(revision);
    let contradiction = |claimed: String| {
        let known = describe(&changes);
        Err(Violation::Contradiction { revision, who: who.to_owned(), claimed, known })
    };
    if revision == 0 {
        return contradiction("a transaction happened at it".to_owned());
    }
    if let Some(guard) = transaction.guards.iter().find(|guard| !holds(guard, before, history)) {
        return contradiction(format!("{guard:?} held in front of it"));
    }
    let mut expected: Vec<KeyChange> = transaction
        .operations
        .iter()
        .filter_map(|operation| match operation {
            Operation::Put { key, value } => Some(KeyChange {
                key: key.clone(),
                value: Some(value.clone()),
                ends_transaction: false,
            }),
            Operation::Delete { key } => history.at(key, before).map(|_| KeyChange {
                key: key.clone(),
                value: None,
                ends_transaction: false,
            }),
        })
        .collect();
    if let Some(last) = expected.last_mut() {
        last.ends_transaction = true;
    }
    if expected == changes {
        return Ok(());
    }
    contradiction(format!("it is transaction {}: {}", transaction.id, describe(&expected)))
}

fn holds(guard: &Guard, at: u64, history: &History) -> bool {
    match guard {
        Guard::Absent(key) => history.at(key, at).is_none(),
        Guard::At(key, revision) => {
            history.at(key, at).is_some_and(|known| known.modified == revision.0)
        }
        Guard::Exists(key) => history.at(key, at).is_some(),
        Guard::Bytes(_) => true,
    }
}

fn is_record(key: &str, record: Option<&Record>, at: u64, history: &History) -> bool {
    match (record, history.at(key, at)) {
        (None, None) => true,
        (Some(record), Some(known)) => same_record(record, known),
        // The outcome of a retry omits a large record.
        (None, Some(known)) => known.value.len() > 256,
        (Some(_), None) => false,
    }
}

fn viewed(who: &str, view: &View, revision: u64, history: &History) -> Result<(), Violation> {
    let contradiction = |claimed: String, known: String| {
        Err(Violation::Contradiction { revision, who: who.to_owned(), claimed, known })
    };
    // Both are in the order of their keys, so that nothing needs to be looked up.
    let mut records = view.range("");
    for (key, known) in history.state(revision) {
        match records.next() {
            Some(record) if record.key == *key && same_record(record, known) => {}
            Some(record) => {
                return contradiction(format!("{record:?}"), format!("{key} as {known:?}"));
            }
            None => return contradiction(format!("no {key}"), format!("{key} as {known:?}")),
        }
    }
    match records.next() {
        None => Ok(()),
        Some(record) => contradiction(format!("{record:?}"), "nothing more".to_owned()),
    }
}
